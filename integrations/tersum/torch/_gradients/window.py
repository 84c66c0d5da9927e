"""Bounds the memory of the gradients that FSDP2, FSDP1 and ZeRO have in flight."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ... import _devices
from .pieces import PieceSums

_MOST_BYTES = 24 << 20  # On a GPU the buffers of the exchange take about as much again.
_DEPTH = 4


def busy_bytes(largest: int) -> int:
    """Returns a Window's limit that keeps the link busy, for gradients of up to `largest` bytes.

    Several small gradients must be in flight to hide their round trips. A large one hides them by
    its own slices, so it is enough that it is submitted before the wait for the one before it.
    """
    return min(_DEPTH * largest, _MOST_BYTES)


class Held(NamedTuple):
    """Holds a buffer in flight, the names of its parameters, and the PieceSums that sums it."""

    sums: PieceSums | None
    names: Sequence[str]
    values: Tensor  # the part of the buffer that is delivered
    size: int  # of the memory that `values` keeps
    own_size: int  # of that part alone, with its padding, so that all ranks count alike


class Window:
    """Holds the gradients whose sums across ranks are in flight, and bounds their memory.

    When it is full, it waits for the oldest sums and delivers them to a callback. Only sizes and
    order decide when it waits, so all ranks wait at the same points.

    It has two bounds. `limit` is what keeps the link busy, and does not count the newest gradient.
    `most` is what the GPU can spare, and fit() keeps to it whatever the size of a gradient.

    On a GPU, the calls may come on different streams. A delivery runs on the current one, after the
    work of earlier calls and deliveries. No buffer's memory is reused before that stream is done.
    """

    def __init__(
        self,
        limit: float,
        deliver: Callable[[dict[Any, Tensor]], None],
        size_of: Callable[[Tensor], int] = Tensor.numel,
        is_busy: Callable[[Any], bool] = lambda _: False,
        device: torch.device | None = None,
        pause: float = 1 / 4,
        most: float = math.inf,
    ) -> None:
        """Creates an empty window.

        limit: About how much it holds besides the newest gradient. It may be changed later.
        deliver: Is called with the buffers whose sums have arrived, by the keys that add() got.
        size_of: Measures a buffer in the unit of `limit`, by default in elements.
        is_busy: Returns whether a key's sum must not be delivered yet. finish() ignores it.
        device: The device on which `deliver` works. By default it is that of the buffers.
        pause: The share of `limit` that must be added between two waits.
        most: What it may hold in all after fit(), in the unit of `limit`.
        """
        self.limit, self._deliver, self._size_of, self._is_busy = limit, deliver, size_of, is_busy
        self._held: dict[Any, Held] = {}  # the oldest first
        self._seen: dict[Any, PieceSums | None] = {}
        self._size = self._since_wait = 0
        self._device, self._streams = device, _devices.Streams()
        self._pause, self.most = pause, most

    def has_seen(self, key: Any) -> bool:
        """Returns whether this key has been added since the last finish()."""
        return key in self._seen

    def add(
        self,
        key: Any,
        sums: PieceSums | None,
        names: Sequence[str],
        values: Tensor,
        own: slice | None = None,
    ) -> None:
        """Adds a buffer. If the window is full, it first blocks and delivers the oldest sums.

        key: Identifies the buffer to the callbacks, such as its parameter or module.
        sums: The exchange that sums it, or None if `deliver` waits for the sum. Submit the buffer
            before this call, so that the link has work when the older sums have arrived.
        names: The parameters whose gradients, and later sums, the buffer `values` holds.
        own: The part of `values` that gets this rank's sums, if only that is to be delivered. It
            has the same length on all ranks, and may reach beyond the end.
        """
        self._streams.add_current(self._device or values.device)
        size = self._size_of(values)
        held = Held(sums, names, values, size, size)
        if own is not None:
            own_size = size * (own.stop - own.start) // len(values)
            held = Held(sums, names, values[own], size, own_size)
        self._size += size
        self._since_wait += size
        try:
            if self._size > self.limit and self._since_wait >= self._pause * self.limit:
                self._since_wait = 0
                self._make_room(size)
        finally:  # it is in flight even if an older sum has failed
            self._held[key], self._seen[key] = held, sums

    def has_room(self, coming: int = 0) -> bool:
        """Returns whether fit() has nothing to do."""
        return not self._held or self._size + coming <= self.most

    def fit(self, coming: int = 0) -> None:
        """Blocks until it holds at most `most`, with room for a buffer of the size `coming`.

        It delivers the oldest sums first. If the newest gradient is too large by itself, only this
        rank's part of it is kept once it is encoded, and its payloads wait in host memory. Where
        they cannot, or if that part is too large as well, it waits for that sum and delivers it.
        """
        if self.has_room(coming):
            return
        key = next(reversed(self._held))
        sums, names, values, size, own_size = self._held[key]
        can_narrow = sums is not None and sums.exchange.payloads_wait and size > self.most
        goal = self.most - coming + (size - own_size if can_narrow else 0)
        self._deliver_oldest(goal)
        if self._size > goal:
            self._skip_rest()
            self._deliver_oldest(goal)
        if sums is not None and can_narrow and own_size < size and key in self._held:
            if not all(map(sums.can_wait_for, names)):
                sums.skip_rest()
            self._held[key] = Held(sums, names, sums.move_sums(names, values), own_size, own_size)
            self._size -= size - own_size

    def _make_room(self, newest: int) -> None:
        """Waits for the oldest sums and delivers them, down to 3/4 of the limit if possible.

        If too many are held back for unfilled buckets, it makes stateless exchanges send those too.

        newest: The size of the buffer being added, which already counts but cannot be delivered.
        """
        goal = self.limit * 3 / 4
        self._deliver_oldest(goal)
        if self._size - newest > goal:
            # The rest share buckets with parameters that are unused, or that come out of order.
            self._skip_rest()
            self._deliver_oldest(goal)

    def _skip_rest(self) -> None:
        """Makes the stateless exchanges send what they have, without waiting for full buckets."""
        for sums in dict.fromkeys(one.sums for one in self._held.values()):
            if sums is not None and not sums.exchange.is_stateful:
                sums.skip_rest()

    def _deliver_oldest(self, goal: float) -> None:
        """Waits for the oldest sums and delivers them, until the held size is at most `goal`.

        It passes over those that are busy or need further submissions, so more may remain.
        """
        arrived = {}
        for key in list(self._held):
            sums, names, *_ = self._held[key]
            if self._size <= goal:
                break
            if self._is_busy(key) or not (sums is None or all(map(sums.can_wait_for, names))):
                continue
            if self._take_out(key, self._held[key]):
                arrived[key] = self._held[key].values
            self._size -= self._held.pop(key).size
        if arrived:
            self._hand_over(arrived)

    def _take_out(self, key: Any, held: Held) -> bool:
        """Blocks until a buffer can leave the window, and returns whether it has its sum."""
        if held.sums is not None:
            held.sums.wait_for(held.names)
        return True

    def _hand_over(self, arrived: dict[Any, Tensor]) -> None:
        """Delivers these buffers on the current stream, which may not be the one that made them."""
        self._streams.join()
        _devices.keep_for_current_stream(arrived.values())
        self._deliver(arrived)

    def drain(self) -> None:
        """Waits for and delivers each sum that is not busy and can arrive without ending a step."""
        self._skip_rest()
        self._deliver_oldest(-1)

    def finish(self) -> None:
        """Blocks until all sums arrive, delivers them, and leaves the window empty.

        This ends the step of every exchange that add() has got since the last call. Parameters that
        were not submitted to them are skipped.
        """
        exchanges = dict.fromkeys(filter(None, self._seen.values()))
        arrived = {key: one.values for key, one in self._held.items()}
        self._held, self._seen, self._size, self._since_wait = {}, {}, 0, 0
        for sums in exchanges:
            sums.skip_rest()
        for sums in exchanges:
            sums.wait()
        self._hand_over(arrived)
