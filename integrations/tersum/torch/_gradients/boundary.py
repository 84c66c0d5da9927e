"""Tells whether a model is between two steps, where its compression state can be saved.

An update counts as applied once it has changed a weight. Error feedback can also save inside a
step, as _feedback/saves.py describes.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable
from typing import Any, TypeVar

import torch.distributed as dist
from torch.nn import Module

from ... import _torch_private
from ..._library import Error
from ..._output import Log
from .. import _interruptions
from .source import Source

_Saved = TypeVar("_Saved")

_SAMPLES = 8  # the number of parameters whose versions show an optimizer step
SIGNAL = (
    "a signal has interrupted the training step. To avoid that, only set a flag in the signal's "
    "handler, and save between steps"
)

log = Log()


class Boundary:
    """Knows whether a model is between two steps."""

    def __init__(self, model: Module) -> None:
        """Chooses some of the model's trained parameters to watch. It does not communicate."""
        trained = [one for one in model.parameters() if one.requires_grad]
        self._samples = trained[:: max(1, len(trained) // _SAMPLES)]
        self._versions, self._steps = self._read_versions(), 0
        self.has_seen_update = False  # an optimizer may write through .data, which shows nothing

    def _read_versions(self) -> list[int]:
        """Returns the version counters of the watched parameters."""
        return list(map(_torch_private.version_of, self._samples))

    def note(self, steps: int) -> None:
        """Notes that `steps` exchanges have been made. Call it before the next one begins."""
        if (versions := self._read_versions()) != self._versions:
            self._versions, self._steps, self.has_seen_update = versions, steps, steps > 0

    def unapplied(self, source: Source) -> int:
        """Returns the number of exchanges of the Source that no optimizer step has followed."""
        if (applied := source.applied_steps) is not None:  # DeepSpeed
            return int(source.steps - applied)
        return source.steps - self._steps if self._read_versions() == self._versions else 0

    def progress(self, source: Source) -> tuple[int, list[int]]:
        """Returns what has_continued() compares."""
        return source.steps, self._read_versions()

    def has_continued(self, source: Source, progress: tuple[int, list[int]]) -> bool:
        """Returns whether another pass may have been applied since a call of progress()."""
        steps, versions = self.progress(source)
        return steps != progress[0] and (versions != progress[1] or not self.has_seen_update)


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


def obstacle(source: Source, unapplied: Callable[[], int]) -> str:
    """Returns why the state of a Source cannot be saved now, or "" if it can.

    After a signal it is strict: the optimizer must have applied the last gradients too. Otherwise
    the program has chosen the moment itself, and only unfinished exchanges are an obstacle.

    unapplied: Returns the number of exchanges that no optimizer step has followed.
    """
    overlap = source.overlap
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

    That is `reason` unless it is empty, or else the error, such as a lost rank or a lack of memory.
    """
    try:
        return reason or save()
    except (RuntimeError, Error, MemoryError, OSError) as error:
        # A ValueError is the program's mistake.
        if isinstance(error, ValueError) or _interruptions.is_from_signal(error):
            raise
        return str(error) or "this rank lacks the memory for a copy"


def warn_of_checkpoint(reason: str, what: str = "the residuals of compression") -> None:
    """Logs that a checkpoint is being saved without `what`, and why."""
    log.warning("tersum: this checkpoint lacks %s: %s", what, reason)


def warn_of_resume(reason: str, what: str = "the residuals of compression") -> None:
    """Logs that the run resumes without `what`, and why."""
    log.warning("tersum: the run resumes without %s: %s", what, reason)
