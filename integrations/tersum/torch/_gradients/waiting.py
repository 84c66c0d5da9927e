"""Lets a backward pass run on while its encoded gradients wait in host memory for the link."""

from __future__ import annotations

import dataclasses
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
    elements: int  # of the buffer that its sum needs on this rank, or 0 if it needs none
    dtype: torch.dtype


@dataclasses.dataclass
class _Group:
    """Holds gradients that have left the window, and whose sums the library decodes together.

    All ranks have the same groups, but each has its own `waiting`.
    """

    buckets: set[int]
    bytes: int  # the most that the payloads take on any rank
    size: int  # the most elements that the sums need on any rank
    waiting: list[_Waiting]  # those that this rank has yet to take


class WaitingWindow(Window):
    """A Window that a gradient leaves as soon as it is encoded, even if its sum has not arrived.

    So a rank reaches the gradients that it sends while those that it owns are still on the link,
    and both directions of the link work at once. A sum that arrives later gets a new buffer.

    Only sizes and order decide when gradients leave it and when it waits for the link, so all ranks
    wait at the same points. One that went on into a call of NCCL could block its engine, and with
    it the payloads without which its peer never reaches that call. So payloads count until all
    ranks have waited for them, although a rank takes those that have arrived earlier. It never
    holds more elements than the plain Window would have held in that pass.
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
        self.room = 0  # the bytes of host memory for payloads. Set it alike on all ranks.
        self._release, self._sums = release, sums
        self._groups: list[_Group] = []  # the oldest first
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
            self._collect(takes_all=True)
            return super()._take_out(key, held)
        states = self._sums.set_aside(name)
        lacks_memory = any(one.lacks_memory for one in states)
        has_sum = not lacks_memory and all(one.has_arrived for one in states)
        waiting = _Waiting(key, name, values.numel() * lacks_memory, values.dtype)
        buckets, size = {one.bucket for one in states}, sum(one.bytes for one in states)
        self._join(_Group(buckets, size, values.numel(), [] if has_sum else [waiting]))
        if lacks_memory:
            self._release(key)
        return not lacks_memory

    def _join(self, new: _Group) -> None:
        """Adds the newest group, and merges into it those with which it shares a bucket."""
        self._bytes += new.bytes
        for old in reversed(self._groups):
            if not old.buckets.isdisjoint(new.buckets):
                new.buckets |= old.buckets
                new.bytes, new.size = old.bytes + new.bytes, old.size + new.size
                new.waiting = old.waiting + new.waiting
        self._groups = [*(one for one in self._groups if one.buckets.isdisjoint(new.buckets)), new]

    def _collect(self, takes_all: bool, in_use: int = 0) -> None:
        """Waits for the oldest sums while memory is short, and delivers those that have arrived.

        It passes over a sum for whose buffer the window has no room now, unless it `takes_all`.

        in_use: The elements of a gradient that has left the window, but that the caller still has.
        """
        free = min(self._peak, self.most) - self._size - in_use
        due, later = [], []
        for group in self._groups:
            if takes_all or (self._bytes > self.room and group.size <= free):
                self._bytes -= group.bytes
                due.append(group)
            else:
                later.append(group)
        self._groups = later
        for group in later:
            if not all(self._sums.has_arrived(one.name) for one in group.waiting):
                break
            if sum(one.elements for one in group.waiting) <= free:
                due.append(group)
        batch: list[_Waiting] = []
        for group in due:
            if sum(one.elements for one in (*batch, *group.waiting)) > free:
                self._deliver_batch(batch)
                batch = []
            batch += group.waiting
            group.waiting = []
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
            if any(one.waiting for one in self._groups):
                self.drain()
                self._collect(takes_all=True)
        finally:
            self._groups, self._bytes, self._peak = [], 0, 0
        super().finish()
