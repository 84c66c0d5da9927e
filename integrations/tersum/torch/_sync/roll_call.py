"""The ranks tell each other what they are about to do.

So a rank that has made fewer steps, and waits in average(), takes part in what the others still do.
"""

from __future__ import annotations

import collections
import contextlib
import enum
from typing import Any, NamedTuple

import torch

from ..._library import Error
from ..._tensors import array_of

_NONE = -(2**62)


class Event(enum.IntEnum):
    """What the ranks do together."""

    FIRST_STEP = 0
    GRADIENTS = 1
    ROUND = 2


class Answer(NamedTuple):
    """What all ranks have said."""

    event: Event | None  # None: all are in average()
    part: int
    steps: int
    any_flag: bool
    all_flags: bool
    have_same_tag: bool = False


class RollCall:
    """Small all-reduces on a communicator that nothing of the program uses."""

    def __init__(self, communicator: Any) -> None:
        self.communicator = communicator
        self._pending: collections.deque[tuple[Any, torch.Tensor]] = collections.deque()

    def announce(self, event: Event, part: int, steps: int, flag: bool, tag: int = 0) -> None:
        """Says what this rank does now. Does not wait: gossip and delayed rounds must not."""
        while self._pending and self._pending[0][0].done:
            with contextlib.suppress(Error):  # a rank far away may have ended already
                self._read()
        code = part * len(Event) + event
        self._start([code, -code, steps, flag, not flag, tag, -tag])

    def answer(self) -> Answer:
        """Waits until all ranks have come to the last announcement."""
        while len(self._pending) > 1:
            self._read()
        return self._read()

    def listen(self) -> Answer:
        """For a rank without further steps: waits for what the others do next."""
        self._start([_NONE, _NONE, 0, False, True, 0, 0])
        return self.answer()

    def maximum(self, numbers: torch.Tensor) -> torch.Tensor:
        """Of all ranks, in place."""
        self.communicator.all_reduce(array_of(numbers), op="max")
        return numbers

    def _start(self, row: list[int]) -> None:
        numbers = torch.tensor(row, dtype=torch.int64, device="cpu")
        work = self.communicator.all_reduce(array_of(numbers), op="max", async_op=True)
        self._pending.append((work, numbers))

    def _read(self) -> Answer:
        work, numbers = self._pending.popleft()
        work.wait()
        code, negative, steps, any_flag, any_without, tag, negative_tag = numbers.tolist()
        if code == _NONE:
            return Answer(None, 0, 0, False, False)
        if code != -negative:
            raise RuntimeError(
                "the ranks have stepped different optimizers: pass all optimizers to sync(), and "
                "step them in the same order on all ranks"
            )
        part, event = divmod(code, len(Event))
        flags = bool(any_flag), not any_without, tag == -negative_tag
        return Answer(Event(event), part, steps, *flags)
