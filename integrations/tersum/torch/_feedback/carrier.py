"""Saves one model's residuals within the state of its optimizer."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

from ... import _optimizers
from ..._feedback import placeholders
from ..._feedback.placeholders import Contents, Saver, distributed, giving
from .._gradients import boundary
from .._gradients.rollback import steps_of
from .._resume import entry, replicas
from .._resume.entry import State
from .._resume.restorer import Owner, Restorer, restorers
from .._wrappers import parameters_of
from . import fetching, owed
from .listener import Feedback
from .passes import Passes

# For the watch of each model that was handed back, it has the model's rank and number of ranks.
handed_back: weakref.WeakKeyDictionary[Passes, tuple[int, int]] = weakref.WeakKeyDictionary()


def carriers() -> list[Carrier]:
    """Returns the Carriers whose models have residuals to save."""
    return [restorer for restorer in restorers() if isinstance(restorer, Carrier)]


def on_save(state: dict[str, Any], optimizer: Optimizer, /, *_: Any, **__: Any) -> None:
    """Adds Tersum's entry to `state`, the result of optimizer.state_dict(), without fetching."""
    add_entry(state, [optimizer])


def add_entry(state: dict[str, Any], optimizers: Sequence[Optimizer]) -> None:
    """Does what on_save() does, for one state of several optimizers."""
    found: dict[str, Carrier] = {}
    start = 0
    for optimizer in optimizers:
        _optimizers.note(optimizer)
        indices = {one: one.index_in(optimizer) for one in carriers()}
        found |= {str(start + index): one for one, index in indices.items() if index is not None}
        start += len(parameters_of(optimizer))
    savers = {key: one.saver() for key, one in found.items()}
    is_whole = all(one.owner.is_replicated for one in found.values())
    debts = _debts_of(optimizers)
    _add(state, optimizers, debts | savers, bool(found or debts), is_whole)


def _add(
    state: dict[str, Any],
    optimizers: Sequence[Optimizer],
    savers: Mapping[str, Saver],
    has_residuals: bool,
    is_whole: bool,
) -> None:
    """Adds the Placeholder to `state`, the state of these optimizers, if it is needed.

    savers: By key, what returns a model's states. States that were loaded and are still waiting for
        their model take their place.
    has_residuals, is_whole: As in Contents.
    """
    indexed = enumerate(entry.all_parameters_of(optimizers) if entry.loaded else ())
    waiting = {str(index): entry.loaded[one] for index, one in indexed if one in entry.loaded}
    # Earlier releases have saved the step number of a compressor without state.
    waiting = {key: its for key, its in waiting.items() if any("step" not in one for one in its)}
    savers = {**savers, **{key: giving(states) for key, states in waiting.items()}}
    if not savers:
        return
    has_residuals |= any("exchange" in one for states in waiting.values() for one in states)
    first = weakref.ref(optimizers[0])
    contents = Contents(savers, lambda: steps_of(filter(None, [first()])), has_residuals, is_whole)
    placeholders.add(state, contents)


def _debts_of(optimizers: Sequence[Optimizer]) -> dict[str, Saver]:
    """Returns, by key, what these optimizers' next step gets of models that were handed back."""
    savers: dict[str, Saver] = {}
    for watch, (rank, size) in list(handed_back.items()):
        names = watch.names() if watch.owed() else {}
        keys = (str(i) for i, one in enumerate(entry.all_parameters_of(optimizers)) if one in names)
        if names and (key := next(keys, None)) and (parts := owed.read(watch)):
            head = {"format": entry.FORMAT, "rank": rank, "size": size, "sync": ""}
            savers[key] = giving([{**head, "exchange": parts, "velocities": {}, "scales": None}])
    return savers


DISTRIBUTED_LISTENERS = distributed.listeners(add_entry, entry.on_set_state)


class Carrier(Restorer):
    """Saves and restores one model's residuals within optimizer.state_dict()."""

    def __init__(self, owner: Owner) -> None:
        """Makes optimizers save the model's residuals from now on.

        It is collective for a DDP model, whose residuals rank 0 must be able to fetch.
        """
        super().__init__(owner)
        self.is_exact = False  # Rank 0 saves each rank's residuals, even if their sum would do.
        self.on_fetched: Callable[[int], object] = int  # It gets the bytes that have arrived.
        self._last: tuple[Any, list[State]] | None = None  # fetched before the other ranks left
        if owner.is_replicated:
            feedback = self._feedback
            feedback.source.exchanges()[0].offer_state()
            if feedback.passes is not None:
                feedback.passes.is_fetched = owner.size > 1
            feedback.at_close.callback(fetching.release_at_end(self, owner.all_gather))

    @property
    def _feedback(self) -> Feedback:
        assert isinstance(self.owner.listener, Feedback)
        return self.owner.listener

    def fetch_last(self) -> None:
        """On rank 0, fetches and keeps the present states for any later checkpoint."""
        if not self.owner.is_closed and self.owner.rank == 0:
            feedback = self._feedback
            progress = feedback.updates.progress(feedback.source)
            self._last = progress, self._read(feedback, fetches=True)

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

    def saver(self) -> Saver:
        """Returns a function that saves the present state, even after the model has been freed."""
        return functools.partial(self._save, self._feedback)

    def _save(self, feedback: Feedback, fetches: bool) -> list[State]:
        """Returns the states that this rank should write. If it has none, it warns."""
        if self.owner.is_closed:
            return self._without(
                "compression has ended since optimizer.state_dict(): save it at once"
            )
        if self._restoring:
            return list(self._restoring)
        if self._last is not None and not feedback.updates.has_continued(
            feedback.source, self._last[0]
        ):
            return self._last[1]
        return self._read(feedback, fetches)

    def _without(self, reason: str) -> list[State]:
        """Warns that a checkpoint is being saved without this model's state, and returns none."""
        boundary.warn_of_checkpoint(reason)
        return []

    def _read(self, feedback: Feedback, fetches: bool) -> list[State]:
        """Returns this rank's state. If it `fetches`, DDP's rank 0 adds the other ranks'."""

        def read() -> list[State] | str:
            """Returns the states, or why there are none."""
            if isinstance(own := self.owner.save(), str):
                return own
            if not (fetches and self.owner.is_replicated and replicas.has_residuals(own)):
                return [own]
            size = len(own["exchange"][""])
            own = replicas.without_residuals(own)  # The fetch brings them again.
            states, missing = fetching.fetch(feedback, own, self.is_exact)
            if missing:
                boundary.warn_of_checkpoint(missing, "the residuals of the other ranks")
            elif len(states) > 1:
                self.on_fetched(size * (self.owner.size - 1))
            return states

        found = feedback.read(read)
        return self._without(found) if isinstance(found, str) else found


def follow_hand_back(listener: Any, rank: int, size: int) -> Passes | None:
    """Lets saves include what a model still owes once it is handed back, and returns its watch.

    The caller keeps that watch alive, so that the next optimizer steps deliver the residuals.
    """
    if not isinstance(listener, Feedback) or listener.passes is None:
        return None
    handed_back[listener.passes] = rank, size
    return listener.passes
