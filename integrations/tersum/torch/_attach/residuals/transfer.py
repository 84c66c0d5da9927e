"""Moves a rank's residuals to rank 0 in pieces, so that a save can tell slow from silent ranks.

The pieces double in size. So the first arrive soon over any link, and the later ones fill it.
"""

from __future__ import annotations

import contextlib
import datetime
import threading
import time
from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from ... import _groups

_SILENCE = 10.0  # seconds without a message, after which a save gives up on a rank
_SLOWDOWN = 8  # a piece may take this many times as long as the one before, beyond the silence
_FIRST_BYTES, _MOST_BYTES = 64 << 10, 256 << 20
_POLL = datetime.timedelta(seconds=0.05)


def _pieces(data: Tensor) -> Iterator[Tensor]:
    """Yields consecutive views that cover a uint8 vector."""
    start = 0
    while start < len(data):
        size = min(max(start, _FIRST_BYTES), _MOST_BYTES)
        yield data[start : start + size]
        start += size


class Transfer:
    """One rank's end of the connection through which rank 0 gets residuals.

    send() and receive() run in a background thread. They raise InterruptedError once `stop` is set,
    and DistError if the other rank is gone.
    """

    def __init__(self, backend: _groups.Backend, stop: threading.Event) -> None:
        self._backend, self._stop = backend, stop
        self._awaited, self._deadline = 0, 0.0  # the rank whose message is due, and by when

    def _move(self, call: str, data: Tensor, rank: int) -> None:
        """Sends or receives one message, as `call` says, and blocks until that is done."""
        work = None
        while not self._stop.is_set():
            work = work or _groups.start(self._backend, call, data, rank)
            with contextlib.suppress(TimeoutError):
                work.wait(_POLL)
                return
        raise InterruptedError("the process is exiting")

    def send(self, read: Callable[[], Tensor | None]) -> None:
        """Answers rank 0 at once, and then sends it the result of read(): bytes, or None."""
        answer = _groups.start(self._backend, "send", torch.zeros(1, device="cpu"), 0)
        data = read()
        self._move("send", torch.tensor([-1 if data is None else len(data)], device="cpu"), 0)
        answer.wait()
        for piece in () if data is None else _pieces(data):
            self._move("send", piece, 0)

    def expect(self, rank: int, seconds: float = 0.0) -> None:
        """Notes that a message of `rank` is due, which may take `seconds` longer than usual."""
        self._awaited, self._deadline = rank, time.monotonic() + _SILENCE + seconds

    def receive(self, rank: int, copy_seconds: float) -> Tensor | None:
        """Returns what `rank` passes to send(), as a new CPU tensor or None.

        copy_seconds: The longest time that its read() may take.
        """
        self.expect(rank)
        self._move("receive", torch.zeros(1, device="cpu"), rank)
        self.expect(rank, copy_seconds)
        size = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._move("receive", size, rank)
        if size < 0:
            return None
        data, seconds = torch.empty(int(size), dtype=torch.uint8, device="cpu"), 0.0
        for piece in _pieces(data):
            self.expect(rank, _SLOWDOWN * seconds)
            start = time.monotonic()
            self._move("receive", piece, rank)
            seconds = time.monotonic() - start
        return data

    def follow(self, thread: threading.Thread, limit: float) -> str:
        """Blocks until the `thread` that receives has ended and returns "", or else a reason.

        It gives up if a message is overdue, or when time.monotonic() reaches `limit`.
        """
        while thread.is_alive():
            if time.monotonic() > limit:
                return (
                    f"those of rank {self._awaited} have not arrived in time after a signal. To "
                    "keep them, only set a flag in the signal's handler, and save between steps"
                )
            if time.monotonic() > self._deadline:
                return f"rank {self._awaited} does not answer"
            thread.join(_POLL.total_seconds())
        return ""
