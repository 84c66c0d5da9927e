"""Carries the other ranks' requests to rank 0, through the store of their process group.

A Fetcher carries only rank 0's questions. And a receive that waits for each rank would count as a
stalled call, and make that rank leave before rank 0's last checkpoint.
"""

from __future__ import annotations

import contextlib
import json
from typing import Any, NamedTuple

_EMPTY = b"\n"


class Request(NamedTuple):
    """Asks rank 0 to put a question to all ranks, for a write or a copy of another rank."""

    rank: int
    question: int  # encoded
    tag: int = 0  # of the messages that bring the result of a write
    is_urgent: bool = False  # A signal has forced the write.
    is_as_trained: bool = True  # The write has the weights of that rank's training.


class Requests:
    """A queue under one key of a store. Any rank adds to it, and one thread of rank 0 takes."""

    def __init__(self, store: Any, key: str, is_first: bool) -> None:
        """Rank 0 must have made its own before another rank calls add()."""
        self._key, self._store, self._reader = key, store, store
        if is_first:
            store.set(key, _EMPTY)
            with contextlib.suppress(RuntimeError):  # The program may block in its own connection.
                self._reader = store.clone()

    def add(self, request: Request) -> None:
        """Appends a request, without waiting for rank 0. Raises RuntimeError without a store."""
        self._store.append(self._key, json.dumps(request) + "\n")

    def take(self) -> list[Request]:
        """Removes and returns the requests that have arrived, the oldest first."""
        found = self._reader.get(self._key)
        while found != _EMPTY:
            if (now := self._reader.compare_set(self._key, found, _EMPTY)) == _EMPTY:
                break
            found = now
        return [Request(*json.loads(line)) for line in found.splitlines() if line]
