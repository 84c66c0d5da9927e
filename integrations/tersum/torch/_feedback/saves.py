"""Reads a model's residuals as they were at the last applied update, without other ranks.

An exchange keeps that state until its next pass begins, and then as a copy until the next update.
With follow=False nothing tells which passes were applied, so it can be read only between steps.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TypeVar

from ..._exchange.marks import LACKS_MARK
from ..._output import Log
from .._gradients import boundary
from .._gradients.source import Source
from . import turns
from .passes import Passes

_Saved = TypeVar("_Saved")
_BUSY = "another thread is changing them, or waits for other ranks to do so"


def unapplied_passes(source: Source) -> int:
    """Returns how many exchanged passes are known to await an update. Call it in read()."""
    exchanges = [exchange.kept for exchange in source.exchanges() if exchange.is_stateful]
    waiting = (kept for kept in exchanges if kept.unapplied)
    return max((k.unapplied for k in waiting if k.holds_step or k.is_unapplied()), default=0)


class StateReader:
    """Reads the state of one model at any point of a step, and from any thread."""

    def __init__(self, updates: boundary.Boundary) -> None:
        self._updates, self._is_reading = updates, False

    def _obstacle(self, source: Source, watch: Passes | None) -> str:
        """Returns why the Source's state cannot be saved now, or "" if it can."""
        is_known = watch is not None and (not watch.has_state or watch.follows_updates())
        if is_known or source.applied_steps is not None:
            return ""
        return boundary.obstacle(source, lambda: self._updates.unapplied(source))

    @contextlib.contextmanager
    def _holding(self, source: Source, watch: Passes | None) -> Iterator[None]:
        """Returns a context in which saves leave out the passes that no update has applied."""
        held = []
        is_applied = watch is not None and not watch.may_undo
        is_given_up = source.overlap and boundary.gives_up(source.overlap)
        for exchange in (exchange for exchange in source.exchanges() if exchange.is_stateful):
            kept = exchange.kept
            if (
                exchange.is_half_submitted
                or is_given_up
                or (kept.unapplied and kept.is_unapplied())
            ):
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
            Log().warning(LACKS_MARK)

    def read(
        self, source: Source, watch: Passes | None, save: Callable[[], _Saved]
    ) -> _Saved | str:
        """Returns what save() reads of the Source's last applied update, or why it cannot.

        watch: Knows which passes have been applied.
        """

        def when_held() -> _Saved | str:
            """Keeps the training where it is, and calls save()."""
            with turns.saving() as is_quiet:
                if is_quiet and self._is_reading:
                    return save()
                if reason := self._obstacle(source, watch) if is_quiet else _BUSY:
                    return reason
                with self._holding(source, watch):
                    return save()

        return boundary.attempt(when_held, "")
