"""Saves and restores one model's residuals, or the state of its sync(), with its optimizer's."""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import torch
from torch.optim import Optimizer

from ... import _optimizers
from .. import _groups
from .._gradients import boundary
from .._gradients.forward import weakly
from .._gradients.tap import all_parameters
from .._wrappers import parameters_of
from . import entry, replicas
from .entry import State

_carriers: weakref.WeakKeyDictionary[Carrier, None] = weakref.WeakKeyDictionary()  # an ordered set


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
        """The object that compress() or sync() has returned."""

    @property
    def has_state(self) -> bool:
        """Whether checkpoints need more than the step number."""

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of each of the model's ranks. Collective."""

    def save(self, with_optimizers: bool = True) -> State | str:
        """Returns this rank's state, or the reason why it has none."""

    def load(self, states: list[State]) -> None:
        """Restores this rank's result of save(), or those of all ranks. Call it on all ranks."""

    def complete_load(self) -> None:
        """Completes the loading of a checkpoint. It is collective if there is one."""

    def warn_of_checkpoint(self, reason: str) -> None:
        """Warns that a checkpoint is being saved without Tersum's state, and why."""

    def resume_without(self, reason: str) -> None:
        """Notes that a checkpoint was loaded without Tersum's state. Call it on all ranks."""


def carriers() -> list[Carrier]:
    """Returns the Carriers whose models have a state to save."""
    return [one for one in _carriers if not one.owner.is_closed]


def carries(parameters: Iterable[torch.Tensor]) -> bool:
    """Returns whether a Carrier will restore what was loaded for any of these parameters."""
    own = set(parameters)
    return any(not own.isdisjoint(one.parameters) for one in carriers())


def on_save(state: dict[str, Any], optimizer: Optimizer, /, *_: Any, **__: Any) -> None:
    """Adds Tersum's entry to `state`, the result of optimizer.state_dict(), without fetching."""
    _optimizers.note(optimizer)
    found = {key: one for one in carriers() if (key := one.key_in(optimizer)) is not None}
    savers = {key: one.saver() for key, one in found.items()}
    has_residuals = any(one.has_residuals for one in found.values())
    is_whole = all(one.has_residuals and one.owner.is_replicated for one in found.values())
    entry.add(state, optimizer, savers, has_residuals, is_whole)


class Carrier:
    """Saves and restores one model's residuals or sync() state within optimizer.state_dict()."""

    def __init__(self, owner: Owner, has_sync: bool = False, is_dense: bool = False) -> None:
        """Makes optimizers save the model's state from now on, unless nothing is compressed.

        It is collective for a DDP model with residuals, which rank 0 must be able to fetch.
        """
        self.owner, self.parameters = owner, all_parameters(owner.model())
        self.has_residuals = owner.has_state and not has_sync
        self.is_exact = False  # Rank 0 saves each rank's residuals, even if their sum would do.
        self.on_fetched: Callable[[int], object] = int  # It gets the bytes that have arrived.
        self.thread = 0  # the id of the thread that trains
        self._has_sync, self._forwards, self._has_begun = has_sync, 0, False
        if not has_sync:
            owner.handle._take_loaded = weakly(self._restorer)
        if self.has_residuals and owner.is_replicated:
            owner.handle._source.exchanges()[0].offer_state()
        if not is_dense:
            _carriers[self] = None

    def key_in(self, optimizer: Optimizer) -> str | None:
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
        return next((str(i) for i, parameter in enumerate(its) if parameter is first), None)

    def _progress(self) -> int:
        """Returns a number that changes whenever training changes the model's state."""
        return self._forwards if self._has_sync else int(self.owner.handle._source.steps)

    def _obstacle(self, progress: int) -> str:
        """Returns why the state of the moment `progress` cannot be saved, or ""."""
        if self.owner.is_closed:
            return "compression has ended since optimizer.state_dict(): save it at once"
        if progress != self._progress():
            return (
                "training has continued since optimizer.state_dict(): save it at once, or keep it "
                "with copy.deepcopy()"
            )
        others = {one.native_id for one in threading.enumerate()} - {threading.get_native_id()}
        if self.has_residuals and self.thread in others:
            return "another thread saves it: pass that thread copy.deepcopy(optimizer.state_dict())"
        return ""

    def saver(self) -> Callable[[], list[State]]:
        """Returns a function that saves the present state, even after the model has been freed."""
        return functools.partial(self._save, self.owner.handle, self._progress())

    def _save(self, handle: Any, progress: int) -> list[State]:
        """Returns the states that this rank should pickle. Inside a step it has none, and warns.

        The first is its own. Under DDP with residuals, rank 0 fetches those of the others too.

        progress: The result of _progress() when state_dict() was called.
        """
        owner = self.owner
        own = self._obstacle(progress) or owner.save(False)
        if isinstance(own, str):
            if self.has_residuals:
                boundary.warn_of_checkpoint(own)
            elif not owner.is_closed:
                owner.warn_of_checkpoint(own)
            return []
        if not (self.has_residuals and owner.is_replicated and replicas.has_residuals(own)):
            return [own]
        states, missing = replicas.fetch(handle, own, self.is_exact)
        if missing:
            boundary.warn_of_checkpoint(missing, "the residuals of the other ranks")
        elif len(states) > 1:
            self.on_fetched(len(own["exchange"][""]) * (owner.size - 1))
        return states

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
        is_whole = bool(origins) and (
            len(origins) == origins[0][1] or all("step" in s for s in states or ())
        )
        moment = states[0].get("moment") if states else None
        has_residuals = any(map(replicas.has_residuals, states or ()))
        found = owner.all_gather([states is not None, is_own, is_whole, moment, has_residuals])
        loaded, own, whole, moments, with_residuals = zip(*found, strict=True)
        if not any(loaded):
            return []
        if owner.is_replicated and any(with_residuals):
            chosen, missing = replicas.hand_out(_groups.backend_of(owner.group), states or [])
            if missing and owner.is_first and self.has_residuals:
                boundary.warn_of_resume(missing, "some residuals of compression")
            return chosen
        if all(map(any, zip(own, whole, strict=True))):
            if len(set(moments)) > 1:
                return "a signal has made the ranks save in different steps"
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
        if not have_all:
            return
        chosen = self._agree(loaded)
        if isinstance(chosen, str):
            self.owner.resume_without(chosen)
        elif chosen:
            self.owner.load(chosen)
        self.owner.complete_load()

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
        return functools.partial(self._restore, loaded)

    def before_forward(self, thread: int) -> None:
        """Notes a forward pass with gradients. The first call restores what has been loaded.

        That call is collective. Later loads wait for the vote of the next exchange, but sync() has
        none. Only the launcher calls it.

        thread: The id of the thread that runs the forward pass.
        """
        if self in _carriers and (self._has_sync or not self._has_begun):
            loaded = self._take_loaded()
            if loaded is not None or not self._has_begun:
                self._restore(loaded)
        self.thread, self._has_begun = thread, True
        self._forwards += 1
