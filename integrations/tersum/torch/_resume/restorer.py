"""Lets the ranks of a model agree on what their optimizers have loaded, and restores that."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import torch

from .. import _groups
from .._frameworks import all_parameters
from .._gradients import boundary
from .._gradients.forward import weakly
from .._gradients.listener import StepListener
from .._gradients.state import is_owed
from . import entry, replicas
from .entry import State, require_known_format

_restorers: weakref.WeakKeyDictionary[Restorer, None] = weakref.WeakKeyDictionary()  # ordered set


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
    def listener(self) -> StepListener:
        """The model's listener."""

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


def restorers() -> list[Restorer]:
    """Returns the Restorers of the models that are still compressed."""
    return [restorer for restorer in _restorers if not restorer.owner.is_closed]


def will_restore(parameters: Iterable[torch.Tensor]) -> bool:
    """Returns whether a Restorer will take what was loaded for any of these parameters."""
    own = set(parameters)
    return any(not own.isdisjoint(restorer.parameters) for restorer in restorers())


class Restorer:
    """Restores one model's step number or residuals from the state that its optimizers load."""

    def __init__(self, owner: Owner, is_dense: bool = False) -> None:
        """Follows the loads of the model's optimizers from now on, unless nothing is compressed."""
        self.owner, self.parameters = owner, all_parameters(owner.model())
        self.has_state, self._has_begun = owner.has_state, False
        self._restoring: list[State] = []  # loaded, and waiting for the other ranks
        owner.listener.take_loaded = weakly(self._restorer)
        if not is_dense:
            _restorers[self] = None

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
            "step" in one or (owner.is_replicated and is_owed(one.get("exchange", {})))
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
            self.owner.listener.source.reset()
            self.owner.resume_without(str(error))

    def _restorer(self) -> Callable[[bool], None] | None:
        """Returns what restores the state that this rank has loaded, for the step's vote on it.

        In the first step all ranks have one, since one rank may have loaded for all. A state that
        the program has given to the Reducer itself takes precedence.
        """
        loaded, is_first = self._take_loaded(), not self._has_begun
        listener, self._has_begun = self.owner.listener, True
        is_restored, listener.is_restored = listener.is_restored, False
        if is_restored or (loaded is None and not is_first):
            return None
        self._restoring = loaded or []
        return functools.partial(self._restore, loaded)

    def restore_loaded(self) -> None:
        """Restores what was loaded before the launcher attached to the model. Collective.

        Later loads wait for the vote of the next exchange.
        """
        if self in _restorers:
            self._restore(self._take_loaded())
        self._has_begun = True
