"""Measures the bandwidth of a host's link, and reads what the kernel has sent over it.

The measurement uses Tersum's own connections, with CPU tensors.
"""

from __future__ import annotations

import collections
import contextlib
import math
import statistics
import time
from collections.abc import Hashable, Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from . import _groups

LEAST_GAIN = 1.05  # Nothing is said to save time unless it is faster by this factor.

_SMALLEST, _FIRST, _LARGEST = 4 << 10, 16 << 10, 64 << 20  # what a host sends in one transfer
# A transfer should take this many seconds beyond four round trips. A longer one would overflow a
# shallow queue, and then wait for TCP to send its last packets again.
_TARGET = 0.01
_USUAL_BURST = 2 << 20  # So many bytes drain it, if no transfer has taken long before.
_BURST = 2  # A transfer that is so many times faster than the later ones shows a shaper.
_SAMPLES, _FEWEST_SAMPLES = 7, 3
_PATIENCE, _PATIENT_ROUND_TRIPS = 1.5, 40  # After this time, the transfers so far must do.
_RDMA_DEVICES = Path("/sys/class/infiniband")


class Link(NamedTuple):
    """The bandwidth of a host's network link, as one process group has measured it."""

    rate: float  # bytes per second
    probed_bytes: int  # the bytes that the host has sent for the measurement
    round_trip: float  # the seconds of a transfer of one byte, with the wait for its start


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
        self._buffers = torch.zeros(2, 0, dtype=torch.uint8, device="cpu")
        self.sent_bytes, self.spent_seconds = 0, 0.0
        self.pause, self._end = 0.0, time.perf_counter()  # the seconds before the last transfer

    def seconds(self, size: int) -> float:
        """Returns how long the slowest rank takes if each host sends `size` bytes. Collective."""
        count = math.ceil(size / self._flows) * len(self._neighbours)
        if self._buffers.shape[1] < count:
            self._buffers = torch.zeros(2, 2 * count, dtype=torch.uint8, device="cpu")
        sent, received = self._buffers[:, :count]
        times = torch.zeros(2, dtype=torch.float64, device="cpu")
        _groups.all_reduce(self._backend, times)  # All ranks start together.
        begin = time.perf_counter()
        for before, after in self._neighbours:
            receiving = _groups.start(self._backend, "receive", received, before)
            _groups.start(self._backend, "send", sent, after).wait()
            receiving.wait()
        last_end, self._end = self._end, time.perf_counter()
        times[0], times[1] = self._end - begin, (self._end - last_end) / self._backend.size()
        _groups.all_reduce(self._backend, times[:1], "max")
        _groups.all_reduce(self._backend, times[1:])
        seconds, cycle = times.tolist()
        self.sent_bytes, self.pause = self.sent_bytes + size, cycle - seconds
        self.spent_seconds += seconds
        return float(seconds)


def _transfers(ring: _Ring, round_trip: float, cheap_bytes: float) -> list[tuple[int, float]]:
    """Returns the bytes and seconds of consecutive transfers that have filled the link.

    Each size follows the time of the transfer before it. Those within a shaper's burst are left
    out, and so are those that have stalled. If none is left, it returns the last ones. A shaper
    saves up bytes between transfers, so behind one the pauses count too.
    """
    size, target = _FIRST, _TARGET + 4 * round_trip
    every: list[tuple[int, float, float]] = []  # Each also has its seconds with the pause before.
    steady: list[tuple[int, float, float]] = []
    is_full = was_brief = is_past_burst = False
    while ring.spent_seconds < _PATIENCE + _PATIENT_ROUND_TRIPS * round_trip:
        seconds = ring.seconds(size)
        every.append((size, max(seconds - round_trip, seconds / 2), seconds + ring.pause))
        has_stalled = seconds > 4 * target and size > _SMALLEST
        # On a busy host, a transfer within the burst may take as long as one that fills the link.
        is_past_burst = is_past_burst or seconds > 4 * target or ring.sent_bytes >= _USUAL_BURST
        if not is_past_burst:
            size *= 2
            continue
        if is_full and not has_stalled:
            steady.append(every[-1])
        is_brief = seconds < target / 2 and size < _LARGEST
        # The burst has not ended or has only just, and something else was slow before.
        if (is_brief and was_brief) or has_stalled:
            steady, is_full = [], False
        is_full, was_brief = not has_stalled and (is_full or not is_brief), is_brief
        if len(steady) >= (_FEWEST_SAMPLES if ring.sent_bytes >= cheap_bytes else _SAMPLES):
            # If far fewer bytes take as long, the time has gone into something else.
            if size == _SMALLEST or ring.seconds(max(size // 8, 1)) < target / 2:
                break
            steady, is_full = [], False
        factor = min(max(target / seconds, 0.25), 2)
        size = int(min(max(size * factor, _SMALLEST), _LARGEST))
    found = steady or every[-_FEWEST_SAMPLES:]
    alone = [(size, seconds) for size, seconds, _ in found]
    if max(size / cycle for size, _, cycle in every) > _BURST * _rate_of(alone):
        return [(size, cycle) for size, _, cycle in found]
    return alone


def _rate_of(transfers: list[tuple[int, float]]) -> float:
    """Returns the bytes per second of the transfers together, without the unusually slow ones."""
    usual = statistics.median_high(size / seconds for size, seconds in transfers)
    sizes, times = zip(*(one for one in transfers if one[0] / one[1] > usual / 2))
    return float(sum(sizes) / sum(times))


def measure(
    backend: _groups.Backend, hosts: Sequence[Sequence[int]], cheap_bytes: float = math.inf
) -> Link:
    """Returns the bandwidth between hosts, while they all send and receive. Collective.

    hosts: The ranks of `backend` that take part, by host. There must be two hosts or more.
    cheap_bytes: Once a host has sent so much, it is content with fewer transfers.
    """
    own = backend.apart()
    try:
        ring = _Ring(own, hosts)
        round_trip = min(ring.seconds(1) for _ in range(3))
        ring.spent_seconds = 0
        rate = _rate_of(_transfers(ring, round_trip, cheap_bytes))
    finally:
        own.shutdown()
    return Link(rate, ring.sent_bytes, round_trip)


def sent_by_interface() -> collections.Counter[str]:
    """Returns the bytes that each of this host's interfaces has sent, but for the loopback."""
    sent: collections.Counter[str] = collections.Counter()
    with contextlib.suppress(OSError, ValueError, IndexError):
        for line in Path("/proc/self/net/dev").read_text().splitlines()[2:]:
            name, _, counters = line.partition(":")
            sent[name.strip()] = int(counters.split()[8])
    del sent["lo"]
    return sent


def busiest(before: collections.Counter[str], after: collections.Counter[str], size: int) -> str:
    """Returns the interface that has carried `size` bytes between two readings of the counters.

    It is "" if none has carried half of them, as with RDMA, which bypasses the kernel.
    """
    name, sent = max((after - before).items(), key=lambda one: one[1], default=("", 0))
    return name if sent >= size / 2 > 0 else ""


def rdma_ports() -> list[str]:
    """Returns this host's active InfiniBand and RoCE ports, such as "mlx5_0:1"."""
    found = []
    with contextlib.suppress(OSError):
        for state in sorted(_RDMA_DEVICES.glob("*/ports/*/state")):
            if state.read_text().strip() == "4: ACTIVE":
                found.append(f"{state.parts[-4]}:{state.parts[-2]}")
    return found


def driver_of(port: str) -> str:
    """Returns the kernel's driver for one of rdma_ports(), such as "efa", or ""."""
    try:
        return (_RDMA_DEVICES / port.rpartition(":")[0] / "device/driver").readlink().name
    except OSError:
        return ""
