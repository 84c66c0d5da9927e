"""Wraps the calls of an exchange for steps whose results the program may throw away."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from typing import Any

from .._library import ExchangeProgress, call

LACKS_MARK = (
    "tersum: the host had no memory to keep the residuals of the last optimizer step, so this "
    "checkpoint has the residuals of later backward passes. Save right after an optimizer step"
)


DROPS_STATE = (
    "tersum: this model continues without error feedback, because %s. An unbiased compressor such "
    "as preset:small keeps its bit width, and a biased one such as top-k is replaced by at least 8 "
    "bits per element. preset:lean needs no error feedback, so it works with any training loop"
)


class MarkedExchange:
    """The library's exchange, as far as it knows which steps the program has used."""

    _made: Any = None
    _holds_step = _keeps_copy = False
    is_unapplied: Callable[[], bool] = bool  # whether a checkpoint is to leave the last step out

    @property
    def _handle(self) -> Any:
        """The library's exchange, made at its first use so that an unused object can be copied."""
        if self._made is None:
            handle = ctypes.c_void_p()
            call("exchange_create_empty", ctypes.byref(handle))
            self._made = handle
        return self._made

    def _progress(self) -> ExchangeProgress:
        """Returns where the library's exchange stands."""
        now = ExchangeProgress(size=ctypes.sizeof(ExchangeProgress))
        if self._made:
            call("exchange_get_progress", self._made, ctypes.byref(now))
        return now

    def mark(self) -> None:
        """Notes that the program has used the results of all steps so far."""
        if self._made:
            call("exchange_mark", self._made)

    def mark_only(self, indices: Sequence[int]) -> None:
        """Notes that it has used the open step of these gradients, which any save then includes."""
        table = (ctypes.c_size_t * len(indices))(*indices)
        call("exchange_mark_only", self._handle, table, len(indices))

    @property
    def unapplied(self) -> int:
        """The number of steps since mark()."""
        return int(self._progress().unapplied)

    @property
    def is_open(self) -> bool:
        """Whether the last step has all its gradients, and is not committed yet."""
        return bool(self._progress().is_open)

    @property
    def can_roll_back(self) -> bool:
        """Whether rollback() would return to the state at mark()."""
        now = self._progress()
        return bool(now.is_open and now.unapplied == 1)

    @property
    def keeps_copy(self) -> bool:
        """Whether a commit first copies the state at mark() to host memory, for load_copy()."""
        return self._keeps_copy

    @keeps_copy.setter
    def keeps_copy(self, is_on: bool) -> None:
        if is_on != self._keeps_copy:
            call("exchange_keep_copy", self._handle, is_on)
            self._keeps_copy = is_on

    @property
    def has_copy(self) -> bool:
        """Whether load_copy() is possible."""
        return bool(self._progress().has_copy)

    @property
    def lacks_mark(self) -> bool:
        """Whether several steps have followed mark(), and there is no copy of the state there."""
        return self.unapplied > 1 and not self.has_copy

    def load_copy(self) -> None:
        """Returns to the state at mark(). It may be collective, as load() is."""
        call("exchange_load_copy", self._handle)

    @property
    def holds_step(self) -> bool:
        """Whether a save leaves the last step out, and open: if set, or if is_unapplied()."""
        now = self._progress()
        return self._holds_step or bool(now.is_open and now.unapplied and self.is_unapplied())

    @holds_step.setter
    def holds_step(self, is_on: bool) -> None:
        self._holds_step = is_on
