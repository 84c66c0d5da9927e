"""Measures the bandwidth of a host's link, for the launcher and for tersum-check.

It uses Tersum's own connections, with CPU tensors. The program's backend is never called, because
its ranks may be in the middle of their own collectives.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Hashable, Sequence
from typing import NamedTuple

import torch

from . import _groups

LEAST_GAIN = 1.05  # Nothing is said to save time unless it is faster by this factor.

_SMALLEST, _LARGEST = 32 << 10, 64 << 20  # the bytes that a host sends in one transfer
_LONG, _BRIEF = 0.05, 0.005  # the seconds, beyond the latency, of a transfer that is believed
_PATIENCE = 1.0  # No larger transfer starts after so many seconds.
_AGREEING = 0.75  # Two rates agree if the lower one is this fraction of the other, or more.


class Link(NamedTuple):
    """The bandwidth of a host's network link, as one process group has measured it."""

    bytes_per_second: float
    is_lower_bound: bool  # the transfers were too short to fill it
    probed_bytes: float  # the bytes that the host has sent for the measurement
    hosts: int
    ranks: int
    latency: float = 0  # the seconds of an exchange of tiny messages


def members_of(hosts: Sequence[Hashable]) -> list[list[int]]:
    """Returns the ranks of each host, given the name of each rank's host."""
    return [[r for r, its in enumerate(hosts) if its == one] for one in dict.fromkeys(hosts)]


class _Ring:
    """Times transfers in which each host sends to the next one, through all its ranks at once."""

    def __init__(self, backend: _groups.Backend, hosts: Sequence[Sequence[int]]) -> None:
        """Finds this rank's two neighbours, which sit at the same place in their hosts."""
        self._backend, self._flows = backend, min(map(len, hosts))
        self._neighbours = [
            (hosts[at - 1][seat], hosts[(at + 1) % len(hosts)][seat])
            for at, ranks in enumerate(hosts)
            for seat, rank in enumerate(ranks[: self._flows])
            if rank == backend.rank()
        ]
        self.sent_bytes, self.spent_seconds = 0, 0.0

    def seconds(self, size: int) -> float:
        """Returns how long the slowest rank takes if each host sends `size` bytes. Collective."""
        count = math.ceil(size / self._flows) * len(self._neighbours)
        sent, received = (torch.zeros(count, dtype=torch.uint8, device="cpu") for _ in range(2))
        seconds = torch.zeros(1, dtype=torch.float64, device="cpu")
        _groups.all_reduce(self._backend, seconds)  # All ranks start together.
        begin = time.perf_counter()
        for before, after in self._neighbours:
            receiving = _groups.start(self._backend, "receive", received, before)
            _groups.start(self._backend, "send", sent, after).wait()
            receiving.wait()
        seconds[0] = time.perf_counter() - begin
        _groups.all_reduce(self._backend, seconds, "max")
        self.sent_bytes += size
        self.spent_seconds += float(seconds)
        return float(seconds)

    def steady_seconds(self, size: int, expected: float) -> float:
        """Times a transfer, and repeats it twice at most while it takes longer than expected.

        That happens once if a packet is lost or a thread is late, and always if a burst is used up.
        """
        first = self.seconds(size)
        if _AGREEING * first <= expected:
            return first
        second = self.seconds(size)
        return second if _AGREEING * second <= first else min(second, self.seconds(size))


def measure(
    backend: _groups.Backend, hosts: Sequence[Sequence[int]], cheap_bytes: float = math.inf
) -> Link:
    """Returns the bandwidth between hosts, while they all send and receive. Collective.

    The transfers double in size, until a long one has taken twice as long as the one before it. So
    neither the time to open connections nor a shaper's short burst is taken for the link's rate.

    hosts: The ranks of `backend` that take part, by host. There must be two hosts or more.
    cheap_bytes: Once a host has sent so much, it is content with brief transfers.
    """
    with contextlib.ExitStack() as stack:
        own = backend.apart()
        stack.callback(own.shutdown)
        ring = _Ring(own, hosts)
        latency = min(ring.seconds(1) for _ in range(3))
        size, seconds, ring.spent_seconds = _SMALLEST, ring.seconds(_SMALLEST), 0
        while True:
            size, before = 2 * size, seconds
            enough = (_BRIEF if ring.sent_bytes >= cheap_bytes else _LONG) + 8 * latency
            seconds = ring.steady_seconds(size, max(2 * before, _AGREEING * enough))
            is_full = seconds >= max(enough, _AGREEING * 2 * before)
            if is_full or size >= _LARGEST or ring.spent_seconds >= _PATIENCE:
                break
    rate = size / max(seconds - latency, seconds / 2)
    return Link(rate, seconds < 8 * latency, ring.sent_bytes, len(hosts), backend.size(), latency)


def rate_in_words(bytes_per_second: float) -> str:
    """Formats a bandwidth in Gbit/s or Mbit/s."""
    megabits = 8e-6 * bytes_per_second
    return f"{megabits / 1e3:.3g} Gbit/s" if megabits >= 999.5 else f"{megabits:.3g} Mbit/s"
