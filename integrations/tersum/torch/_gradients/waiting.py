"""Lets a backward pass run on while its encoded gradients wait in host memory for the link."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .pieces import PieceSums
from .window import Held, Window


class _Waiting(NamedTuple):
    """Describes a gradient that has left the window, and whose payloads are in host memory."""

    key: Any
    name: str
    bytes: int  # of its payloads
    elements: int  # of the buffer that its sum needs on this rank, or 0 if it needs none
    dtype: torch.dtype


class WaitingWindow(Window):
    """A Window that a gradient leaves as soon as it is encoded, even if its sum has not arrived.

    So a rank reaches the gradients that it sends while those that it owns are still on the link,
    and both directions of the link work at once. A sum that arrives later gets a new buffer.

    Gradients leave it at the same points on all ranks. Each rank decides alone when it takes the
    later sums, and never holds more elements than the plain Window would have held in that pass.
    """

    def __init__(
        self,
        limit: float,
        deliver: Callable[[dict[Any, Tensor]], None],
        release: Callable[[Any], None],
        sums: PieceSums,
        most: float,
    ) -> None:
        """Creates an empty window for `sums`, whose exchange lets payloads wait.

        release: Is called with the key of a gradient that has left without its sum. It must drop
            all references to that gradient's memory.
        most: As for Window. All ranks wait until a larger gradient has reached its owner.
        """
        super().__init__(limit, deliver, device=sums.device, most=most)
        self.room = 0  # the bytes of host memory for payloads. It may be changed between passes.
        self._release, self._sums = release, sums
        # The oldest come first. Sums that the library decodes together share a list.
        self._waiting: dict[int | str, list[_Waiting]] = {}
        self._bytes = self._peak = 0

    def add(
        self,
        key: Any,
        sums: PieceSums | None,
        names: Sequence[str],
        values: Tensor,
        own: slice | None = None,
    ) -> None:
        """Adds one parameter's gradient as Window does, and delivers the sums that have arrived."""
        self._peak = max(self._peak, self._size + values.numel())
        super().add(key, sums, names, values, own)
        self.fit()
        if self._sums.has_skipped:  # The next submission waits for all earlier sums.
            self._deliver_oldest(-1)
            self._collect(takes_all=True, in_use=values.numel())
        else:
            self._collect(takes_all=False)

    def _take_out(self, key: Any, held: Held) -> bool:
        """Waits until a gradient is encoded. Returns whether its sum is in its buffer already."""
        (name,), values = held.names, held.values
        if held.size > self.most:
            # No later buffer could take its sum. That may be decoded together with older ones.
            # The senders wait too: one that went on into a call of NCCL could block its engine,
            # and with it the payloads without which the owner never reaches that call.
            self._collect(takes_all=True)
            return super()._take_out(key, held)
        states = self._sums.set_aside(name)
        bucket = next((one.bucket for one in states if one.lacks_memory), None)
        if bucket is None and all(one.has_arrived for one in states):
            return True
        elements = 0 if bucket is None else values.numel()
        waiting = _Waiting(key, name, sum(one.bytes for one in states), elements, values.dtype)
        self._waiting.setdefault(name if bucket is None else bucket, []).append(waiting)
        self._bytes += waiting.bytes
        if bucket is not None:
            self._release(key)
        return bucket is None

    def _collect(self, takes_all: bool, in_use: int = 0) -> None:
        """Delivers the oldest sums that have arrived, and waits for more while memory is short.

        It passes over a sum for whose buffer the window has no room now, unless it `takes_all`.

        in_use: The elements of a gradient that has left the window, but that the caller still has.
        """
        batch: list[_Waiting] = []
        for place, group in list(self._waiting.items()):
            must_wait = takes_all or self._bytes > self.room
            if not (must_wait or all(self._sums.has_arrived(one.name) for one in group)):
                break
            elements = sum(one.elements for one in group)
            free = min(self._peak, self.most) - self._size - in_use
            if elements > free and not takes_all:
                continue
            if elements + sum(one.elements for one in batch) > free:
                self._deliver_batch(batch)
                batch = []
            batch += self._waiting.pop(place)
            self._bytes -= sum(one.bytes for one in group)
        self._deliver_batch(batch)

    def _deliver_batch(self, batch: list[_Waiting]) -> None:
        """Gives these gradients buffers, waits for the end of their exchange, and delivers them."""
        arrived = {
            one.key: self._sums.new_buffer(one.name, one.dtype) for one in batch if one.elements
        }
        self._sums.wait_for([one.name for one in batch])
        if arrived:
            self._hand_over(arrived)

    def finish(self) -> None:
        """Does what Window does. The sums that have waited are delivered a windowful at a time."""
        try:
            if self._waiting:
                self.drain()
                self._collect(takes_all=True)
        finally:
            self._waiting, self._bytes, self._peak = {}, 0, 0
        super().finish()
