"""Decides whether a model's compression state can be saved now, without another rank's help.

That is so between steps. Inside a step some residuals are new and others old, and waiting for the
rest needs ranks that may never come. Such a checkpoint is saved without residuals.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable
from typing import Any, TypeVar

import torch.distributed as dist
from torch.nn import Module

from ... import _torch_private
from ..._output import Log
from .. import _interruptions
from . import state as _state
from .scales import Scales

_Saved = TypeVar("_Saved")

_SAMPLES = 8  # the number of parameters whose versions show an optimizer step
SIGNAL = (
    "a signal has interrupted the training step. To avoid that, only set a flag in the signal's "
    "handler, and save between steps"
)

log = Log()


class Boundary:
    """Knows whether a model is between two steps, and saves its compression state accordingly."""

    def __init__(self, model: Module) -> None:
        """Chooses some of the model's trained parameters to watch. It does not communicate."""
        trained = [one for one in model.parameters() if one.requires_grad]
        self._samples = trained[:: max(1, len(trained) // _SAMPLES)]
        self._versions, self._steps = self._read_versions(), 0
        self._likes: list[_state.Likes] = []  # the sizes of the last whole state
        self.has_seen_update = False  # an optimizer may write through .data, which shows nothing

    def _read_versions(self) -> list[int]:
        """Returns the version counters of the watched parameters."""
        return list(map(_torch_private.version_of, self._samples))

    def note(self, steps: int) -> None:
        """Notes that `steps` exchanges have been made. Call it before the next one begins."""
        if (versions := self._read_versions()) != self._versions:
            self._versions, self._steps, self.has_seen_update = versions, steps, steps > 0

    def unapplied(self, source: Any) -> int:
        """Returns the number of exchanges of the Source that no optimizer step has followed."""
        if (applied := getattr(source, "applied_steps", None)) is not None:  # DeepSpeed
            return int(source.steps - applied)
        return source.steps - self._steps if self._read_versions() == self._versions else 0

    def obstacle(self, source: Any) -> str:
        """Returns why the Source's state cannot be saved now, or "" if it can."""
        return obstacle(source, lambda: self.unapplied(source))

    def state_dict(
        self, source: Any, scales: Scales | None, step: int, has_state: bool, all_ranks: bool
    ) -> dict[str, Any]:
        """Returns the Source's state for state.load(), or placeholders and `step` if it cannot.

        scales: Rescales the residuals to the current loss scale first.
        has_state: Whether a compressor keeps state. Only then do placeholders give a warning.
        all_ranks: Whether to gather the states of all ranks, which is collective.

        Raises RuntimeError if sums of micro-batches are kept, unless a signal forces the save.
        """
        if not _interruptions.is_urgent() and getattr(source, "is_unfinished", bool)():
            raise RuntimeError(
                "the state cannot be saved between the micro-batches of a step, because it would "
                'lack the sums that accumulation="local" keeps. Save after the last micro-batch'
            )

        def save() -> tuple[_state.Parts, _state.Parts]:
            """Returns this rank's state and the velocities, and remembers their sizes."""
            if scales is not None:
                scales.follow(with_clipping=False)  # applied after loading, as under the launcher
            saved: tuple[_state.Parts, _state.Parts] = source.save()
            self._likes = _state.likes_of(saved)
            return saved

        saved = attempt(save, self.obstacle(source) if has_state else obstacle(source, int))
        if not isinstance(saved, str):
            return _state.save(source, saved, all_ranks)
        if has_state:
            warn_of_checkpoint(saved)
        blank = _state.placeholders(self._likes)
        return {**_state.save(source, blank, all_ranks), _state.STEP: step}


def gives_up(overlap: Any) -> bool:
    """Returns whether a save must do without the optimizer updates that an Overlap has deferred.

    That is so only after a signal, if the gradients in flight fail or do not arrive in time. It
    waits and warns only once for a step.
    """
    arrivals = overlap._last_arrivals
    if not (arrivals and overlap.works and _interruptions.is_urgent()):
        return False
    deadline = time.monotonic() + _interruptions.PATIENCE
    try:
        for arrival in () if arrivals[0].is_overdue else arrivals:
            left = max(0.001, deadline - time.monotonic())
            arrival.wait_for_ranks(datetime.timedelta(seconds=left))
    except (dist.DistError, TimeoutError) as error:
        arrivals[0].is_overdue = True
        log.warning(
            "tersum: weights and optimizer lack the updates that overlap() has deferred, because "
            "the last gradients have not arrived after a signal: %s",
            error,
        )
    return bool(arrivals[0].is_overdue)


def obstacle(source: Any, unapplied: Callable[[], int]) -> str:
    """Returns why the state of a Source cannot be saved now, or "" if it can.

    After a signal it is strict: the optimizer must have applied the last gradients too. Otherwise
    the program has chosen the moment itself, and only unfinished exchanges are an obstacle.

    unapplied: Returns the number of exchanges that no optimizer step has followed.
    """
    overlap = getattr(source, "_overlap", None)
    is_open = _torch_private.is_in_backward() or any(
        one.is_half_submitted or (one.is_in_flight and overlap is None)
        for one in source.exchanges()
    )
    if not _interruptions.is_urgent():
        return "a backward pass is under way, or has failed: save between steps" * is_open
    if is_open or _interruptions.is_inside_update():
        return SIGNAL
    return SIGNAL * bool((overlap is not None and gives_up(overlap)) or unapplied())


def attempt(save: Callable[[], _Saved], reason: str) -> _Saved | str:
    """Returns the result of save(), or a reason if there is none.

    That is `reason` unless it is empty, or else the error of an exchange that has lost a rank.
    """
    try:
        return reason or save()
    except (dist.DistError, TimeoutError) as error:
        if isinstance(error, ValueError):  # the program's mistake, and no rank's
            raise
        return str(error)


def warn_of_checkpoint(reason: str, what: str = "the residuals of compression") -> None:
    """Logs that a checkpoint is being saved without `what`, and why."""
    log.warning("tersum: this checkpoint lacks %s: %s", what, reason)


def warn_of_resume(reason: str, what: str = "the residuals of compression") -> None:
    """Logs that the run resumes without `what`, and why."""
    log.warning("tersum: the run resumes without %s: %s", what, reason)
