"""Saves and restores one model's residuals with its optimizer's."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

import torch
from torch.optim import Optimizer

from ... import _optimizers, _patches
from ..._placeholders import Saver, distributed, giving
from .. import _groups
from .._gradients import boundary, owed
from .._gradients.cleared import Passes
from .._gradients.forward import weakly
from .._gradients.tap import all_parameters
from .._wrappers import parameters_of
from . import entry, replicas
from .entry import State, require_known_format

_carriers: weakref.WeakKeyDictionary[Carrier, None] = weakref.WeakKeyDictionary()  # an ordered set
# For the watch of each model that was handed back, it has the model's rank and number of ranks.
handed_back: weakref.WeakKeyDictionary[Passes, tuple[int, int]] = weakref.WeakKeyDictionary()
_last_fetchers: weakref.WeakSet[Any] = weakref.WeakSet()


class Owner(Protocol):
    """What has set a model up, and knows its state. Attachment describes each member."""

    group: Any
    rank: int
    size: int
    is_replicated: bool
    is_first: bool
    is_closed: bool

    @property
    def model(self) -> Callable[[], Any]:
        """A weak reference to the model."""

    @property
    def handle(self) -> Any:
        """The object that compress() has returned."""

    @property
    def has_state(self) -> bool:
        """Whether checkpoints need more than the step number."""

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of each of the model's ranks. Collective."""

    def save(self) -> State | str:
        """Returns this rank's state, or the reason why it has none."""

    def load(self, states: list[State]) -> None:
        """Restores this rank's result of save(), or those of all ranks. Call it on all ranks."""

    def complete_load(self) -> None:
        """Completes the loading of a checkpoint. It is collective if there is one."""

    def resume_without(self, reason: str) -> None:
        """Notes that a checkpoint was loaded without Tersum's state. Call it on all ranks."""


def carriers() -> list[Carrier]:
    """Returns the Carriers whose models have a state to save or restore."""
    return [one for one in _carriers if not one.owner.is_closed]


def carries(parameters: Iterable[torch.Tensor]) -> bool:
    """Returns whether a Carrier will restore what was loaded for any of these parameters."""
    own = set(parameters)
    return any(not own.isdisjoint(one.parameters) for one in carriers())


def on_save(state: dict[str, Any], optimizer: Optimizer, /, *_: Any, **__: Any) -> None:
    """Adds Tersum's entry to `state`, the result of optimizer.state_dict(), without fetching."""
    add_entry(state, [optimizer])


def add_entry(state: dict[str, Any], optimizers: Sequence[Optimizer]) -> None:
    """Does what on_save() does, for one state of several optimizers."""
    found: dict[str, Carrier] = {}
    start = 0
    for optimizer in optimizers:
        _optimizers.note(optimizer)
        indices = {one: one.index_in(optimizer) for one in carriers() if one.has_state}
        found |= {str(start + index): one for one, index in indices.items() if index is not None}
        start += len(parameters_of(optimizer))
    savers = {key: one.saver() for key, one in found.items()}
    is_whole = all(one.owner.is_replicated for one in found.values())
    debts = _debts_of(optimizers)
    entry.add(state, optimizers, debts | savers, bool(found or debts), is_whole)


def _debts_of(optimizers: Sequence[Optimizer]) -> dict[str, Saver]:
    """Returns, by key, what these optimizers' next step gets of models that were handed back."""
    savers: dict[str, Saver] = {}
    for watch, (rank, size) in list(handed_back.items()):
        names = watch.names() if watch.owed() else {}
        keys = (str(i) for i, one in enumerate(entry.all_parameters_of(optimizers)) if one in names)
        if names and (key := next(keys, None)) and (parts := owed.read(watch._source)):
            head = {"format": entry.FORMAT, "rank": rank, "size": size, "sync": ""}
            savers[key] = giving([{**head, "exchange": parts, "velocities": {}, "scales": None}])
    return savers


DISTRIBUTED_LISTENERS = distributed.listeners(add_entry, entry.on_set_state)


def _release_ranks(group: Any) -> None:
    """Lets the other ranks exit at the end of the job, since this process will wait for that."""
    if group is None:
        while _last_fetchers:
            _last_fetchers.pop().fetch_last()
        replicas.end_fetching()


def release_at_end(fetcher: Any, all_gather: Callable[[Any], list[Any]]) -> _patches.Undo:
    """Ends all fetching with the default group, if rank 0 has started other ranks. Collective.

    Before that it calls fetcher.fetch_last(). It returns a function that cancels this, as the end
    of `fetcher` does.
    """
    if not replicas.has_started_others(all_gather):
        return lambda: None
    _last_fetchers.add(fetcher)
    listener = _patches.uncompiled(lambda group: _release_ranks(group))  # noqa: PLW0108
    undo = weakref.finalize(fetcher, _patches.DEFAULT_GROUP_CHANGE.add(listener))
    undo.atexit = False
    return undo


class Carrier:
    """Saves and restores one model's residuals within optimizer.state_dict()."""

    def __init__(self, owner: Owner, is_dense: bool = False) -> None:
        """Makes optimizers save the model's state from now on, unless nothing is compressed.

        It is collective for a DDP model with residuals, which rank 0 must be able to fetch.
        """
        self.owner, self.parameters = owner, all_parameters(owner.model())
        self.has_state = owner.has_state  # If not, it saves nothing, and restores the step number.
        self.is_exact = False  # Rank 0 saves each rank's residuals, even if their sum would do.
        self.on_fetched: Callable[[int], object] = int  # It gets the bytes that have arrived.
        self._last: tuple[Any, list[State]] | None = None  # fetched before the other ranks left
        self._has_begun = False
        self._restoring: list[State] = []  # loaded, and waiting for the other ranks
        owner.handle._take_loaded = weakly(self._restorer)
        if self.has_state and owner.is_replicated:
            self._offer_state()
        if not is_dense:
            _carriers[self] = None

    def _offer_state(self) -> None:
        """Lets rank 0 fetch the other ranks' residuals. Collective."""
        reducer = self.owner.handle
        reducer._source.exchanges()[0].offer_state()
        if reducer._cleared is not None:
            reducer._cleared.is_fetched = self.owner.size > 1
        reducer._undo.callback(release_at_end(self, self.owner.all_gather))

    def fetch_last(self) -> None:
        """On rank 0, fetches and keeps the present states for any later checkpoint."""
        if not self.owner.is_closed and self.owner.rank == 0:
            progress = self._progress()
            self._last = progress, self._read(self.owner.handle, fetches=True)

    def index_in(self, optimizer: Optimizer) -> int | None:
        """Returns this model's key in the optimizer's state, or None if that does not carry it.

        The key is the index, within the optimizer, of the model's first parameter that is trainable
        now and has an optimizer. If all are frozen, it is the first that has an optimizer. Only
        that optimizer carries the state, or its wrapper if any.
        """
        outer = _optimizers.optimizers_of(self.parameters, _optimizers.living())
        held = {parameter for one in outer for parameter in parameters_of(one)}
        candidates = [parameter for parameter in self.parameters if parameter in held]
        first = max(candidates, key=lambda parameter: parameter.requires_grad, default=None)
        its = parameters_of(optimizer) if optimizer in outer else []
        return next((i for i, parameter in enumerate(its) if parameter is first), None)

    def _progress(self) -> Any:
        """Returns a value that changes whenever training changes the model's state."""
        handle = self.owner.handle
        return handle._boundary.progress(handle._source)

    def saver(self) -> Saver:
        """Returns a function that saves the present state, even after the model has been freed."""
        return functools.partial(self._save, self.owner.handle)

    def _save(self, handle: Any, fetches: bool) -> list[State]:
        """Returns the states that this rank should write. If it has none, it warns."""
        if self.owner.is_closed:
            return self._without(
                "compression has ended since optimizer.state_dict(): save it at once"
            )
        if self._restoring:
            return list(self._restoring)
        if self._last is not None and not handle._boundary.has_continued(
            handle._source, self._last[0]
        ):
            return self._last[1]
        return self._read(handle, fetches)

    def _without(self, reason: str) -> list[State]:
        """Warns that a checkpoint is being saved without this model's state, and returns none."""
        boundary.warn_of_checkpoint(reason)
        return []

    def _read(self, handle: Any, fetches: bool) -> list[State]:
        """Returns this rank's state. If it `fetches`, DDP's rank 0 adds the other ranks'."""

        def read() -> list[State] | str:
            """Returns the states, or why there are none."""
            if isinstance(own := self.owner.save(), str):
                return own
            if not (fetches and self.owner.is_replicated and replicas.has_residuals(own)):
                return [own]
            size = len(own["exchange"][""])
            own = replicas.without_residuals(own)  # The fetch brings them again.
            states, missing = replicas.fetch(handle, own, self.is_exact)
            if missing:
                boundary.warn_of_checkpoint(missing, "the residuals of the other ranks")
            elif len(states) > 1:
                self.on_fetched(size * (self.owner.size - 1))
            return states

        found = handle._boundary.read(handle._source, read)
        return self._without(found) if isinstance(found, str) else found

    def _take_loaded(self) -> list[State] | None:
        """Removes and returns the Tersum states that an optimizer has loaded for this model.

        Returns None if nothing was loaded, and an empty list if a checkpoint had no states for it.
        After the first step, a checkpoint without this model's key gives None too.
        """
        found, has_loaded = entry.take(self.parameters)
        if found:
            return next(filter(None, found), [])
        return [] if has_loaded and not self._has_begun else None

    def _agree(self, states: list[State] | None) -> list[State] | str:
        """Returns the states that this rank should load, or the reason why no rank can. Collective.

        Under DDP, the residuals that any rank has loaded are handed out. Other states stay where
        they are if each rank has its own or those of all ranks, and else DDP's rank 0 sends them if
        it has all. The list is empty if no rank has loaded a checkpoint.

        states: What this rank's optimizers have loaded, or None if they have loaded nothing.
        """
        owner = self.owner
        origins = [(state["rank"], state["size"]) for state in states or ()]
        is_own = origins == [(owner.rank, owner.size)]
        is_common = all(  # to all ranks
            "step" in one or (owner.is_replicated and owed.is_in(one.get("exchange", {})))
            for one in states or ()
        )
        is_whole = bool(origins) and (len(origins) == origins[0][1] or is_common)
        step = states[0].get("step") if states else None  # of a compressor without state
        has_residuals = any(map(replicas.has_residuals, states or ()))
        found = owner.all_gather([states is not None, is_own, is_whole, step, has_residuals])
        loaded, own, whole, steps, with_residuals = zip(*found, strict=True)
        if not any(loaded):
            return []
        if len(set(steps) - {None}) > 1:
            return "the ranks have saved in different steps"
        if owner.is_replicated and any(with_residuals):
            chosen, missing = replicas.hand_out(_groups.backend_of(owner.group), states or [])
            if missing and owner.is_first and self.has_state and replicas.has_state(chosen):
                boundary.warn_of_resume(missing, "some residuals of compression")
            return chosen
        if all(map(any, zip(own, whole, strict=True))):
            return states or []
        if whole[0] and owner.is_replicated:
            shared: list[State] = replicas.broadcast(_groups.backend_of(owner.group), states, 0)
            return shared
        return "the loaded optimizer state does not include Tersum's state for all ranks"

    def _restore(self, loaded: list[State] | None, have_all: bool = True) -> None:
        """Applies a result of _take_loaded(). If that is incomplete, the run resumes without it.

        have_all: Whether all ranks call it. If not, the others go on with the present state, as
            after a broadcast of it or a test of a checkpoint, and so does this rank.
        """
        self._restoring = loaded or []
        chosen = self._agree(loaded) if have_all else []
        if isinstance(chosen, str):
            self.owner.resume_without(chosen)
        elif chosen:
            self._load_what_fits(chosen)
        self._restoring = []
        if have_all:
            self.owner.complete_load()

    def _load_what_fits(self, states: list[State]) -> None:
        """Loads `states`, unless they are of other ranks and cannot be resharded. Collective."""
        require_known_format(states[0])
        try:
            self.owner.load(states)
        except ValueError as error:
            if states[0]["size"] == self.owner.size or self.owner.is_replicated:
                raise
            self.owner.handle._source.reset()
            self.owner.resume_without(str(error))

    def _restorer(self) -> Callable[[bool], None] | None:
        """Returns what restores the state that this rank has loaded, for the step's vote on it.

        In the first step all ranks have one, since one rank may have loaded for all. A state that
        the program has given to the Reducer itself takes precedence.
        """
        loaded, is_first = self._take_loaded(), not self._has_begun
        reducer, self._has_begun = self.owner.handle, True
        is_restored, reducer._is_restored = reducer._is_restored, False
        if is_restored or (loaded is None and not is_first):
            return None
        self._restoring = loaded or []
        return functools.partial(self._restore, loaded)

    def restore_loaded(self) -> None:
        """Restores what was loaded before the launcher attached to the model. Collective.

        Later loads wait for the vote of the next exchange.
        """
        if self in _carriers:
            self._restore(self._take_loaded())
        self._has_begun = True
