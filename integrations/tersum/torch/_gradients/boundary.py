"""Reads a model's compression state as it was at the last applied update, without other ranks.

An exchange keeps that state until its next pass begins, and then as a copy until the next update.
An update counts as applied once it has changed a weight. With follow=False nothing tells which
passes were applied, so the state can be read only between steps.
"""

from __future__ import annotations

import contextlib
import datetime
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch.distributed as dist
from torch.nn import Module

from ... import _torch_private
from ..._exchange.marks import LACKS_MARK
from ..._library import Error
from ..._loops import LoopWatch
from ..._output import Log
from .. import _interruptions
from . import owed, turns
from . import state as _state
from .scales import Scales

_Saved = TypeVar("_Saved")

_SAMPLES = 8  # the number of parameters whose versions show an optimizer step
SIGNAL = (
    "a signal has interrupted the training step. To avoid that, only set a flag in the signal's "
    "handler, and save between steps"
)
_BUSY = "another thread is changing them, or waits for other ranks to do so"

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
        self._is_reading = False
        self.watch: Callable[[], LoopWatch | None] = lambda: None  # knows the applied passes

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

    def progress(self, source: Any) -> tuple[int, list[int]]:
        """Returns what has_continued() compares."""
        return source.steps, self._read_versions()

    def has_continued(self, source: Any, progress: tuple[int, list[int]]) -> bool:
        """Returns whether another pass may have been applied since a call of progress()."""
        steps, versions = self.progress(source)
        return steps != progress[0] and (versions != progress[1] or not self.has_seen_update)

    def unapplied_passes(self, source: Any) -> int:
        """Returns how many exchanged passes are known to await an update. Call it in read()."""
        exchanges = [one.kept for one in source.exchanges() if one.is_stateful]
        waiting = (one for one in exchanges if one.unapplied)
        return max(
            (one.unapplied for one in waiting if one.holds_step or one.is_unapplied()), default=0
        )

    def obstacle(self, source: Any) -> str:
        """Returns why the Source's state cannot be saved now, or "" if it can."""
        watch, is_engine = self.watch(), getattr(source, "applied_steps", None) is not None
        if is_engine or owed.may_owe(source) or (watch is not None and watch.follows_updates()):
            return ""
        return obstacle(source, lambda: self.unapplied(source))

    @contextlib.contextmanager
    def _holding(self, source: Any) -> Iterator[None]:
        """Returns a context in which saves leave out the passes that no update has applied."""
        held, watch = [], self.watch()
        is_applied = watch is not None and not watch.may_undo
        is_given_up = (overlap := getattr(source, "_overlap", None)) and gives_up(overlap)
        for one in (one for one in source.exchanges() if one.is_stateful):
            kept = one.kept
            if one.is_half_submitted or is_given_up or (kept.unapplied and kept.is_unapplied()):
                held.append(kept)
            elif kept.unapplied and is_applied:
                kept.keeps_copy = False  # Nothing will go back to the state before this pass.
        try:
            self._is_reading = True
            for kept in held:
                kept.holds_step = True
            yield
        finally:
            self._is_reading = False
            for kept in held:
                kept.holds_step = False
        if any(kept.lacks_mark for kept in held):
            log.warning(LACKS_MARK)

    def read(self, source: Any, save: Callable[[], _Saved]) -> _Saved | str:
        """Returns what save() reads of the Source's last applied update, or why it cannot."""

        def when_held() -> _Saved | str:
            """Keeps the training where it is, and calls save()."""
            with turns.saving() as is_quiet:
                if is_quiet and self._is_reading:
                    return save()
                if reason := self.obstacle(source) if is_quiet else _BUSY:
                    return reason
                with self._holding(source):
                    return save()

        return attempt(when_held, "")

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
            # Rescaling commits the last pass, which changes no residual if that has overflowed.
            has_overflowed = (watch := self.watch()) is not None and watch.is_skipped
            if scales is not None and (has_overflowed or not self.unapplied_passes(source)):
                scales.follow(with_clipping=False)  # applied after loading, as under the launcher
            saved = _state.read(source)
            self._likes = _state.likes_of(saved)
            return saved

        has_state = has_state or owed.may_owe(source)
        saved = self.read(source, save) if has_state else attempt(save, obstacle(source, int))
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
