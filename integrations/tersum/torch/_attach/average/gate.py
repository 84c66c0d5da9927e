"""Keeps the other ranks' weights at a step until rank 0 has begun the next one."""

from __future__ import annotations

import collections
import contextlib
import time
from typing import Any

from ...._library import Error

NO_TIMEOUT = 86_400.0  # seconds
_POLL = 0.1  # seconds


class Gate:
    """Passes one small broadcast for each step. Rank 0 never waits for it."""

    def __init__(self, communicator: Any) -> None:
        self._communicator, self._signal = communicator, bytearray(1)
        self._pending: collections.deque[Any] = collections.deque()
        self._has_begun = False
        self.last_question = 0.0  # of rank 0, by time.monotonic()

    def begin(self) -> None:
        """Starts the broadcast by which rank 0 says that it has begun this step, only once."""
        if not self._has_begun:
            self._has_begun = True
            while self._pending and self._pending[0].done:
                self._pending.popleft()
            with contextlib.suppress(Error):  # The next sync round reports a lost rank.
                broadcast = self._communicator.broadcast
                self._pending.append(broadcast(self._signal, 0, async_op=True, timeout=NO_TIMEOUT))

    def wait(self, patience: float) -> None:
        """Blocks until rank 0 has begun this step, unless it stays away, or still does so."""
        self.begin()
        self._has_begun, start = False, time.monotonic()
        if self._communicator.rank == 0 or len(self._pending) != 1:
            return
        while time.monotonic() < max(start, self.last_question) + patience:
            with contextlib.suppress(Error, TimeoutError):
                self._pending[0].wait(_POLL)
            if self._pending[0].done:
                return
