"""The bytes of a sharded model's collectives, and the part of them that leaves the host."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import torch.distributed as dist

from ... import _groups
from ..exchange import Exchange, Traffic

NAMES = (
    "sent_bytes",
    "dense_bytes",
    "bypassed_bytes",
    "link_sent_bytes",
    "link_dense_bytes",
    "slices",
    "overdrawn_slices",
)


class Spread(NamedTuple):
    """Which part of a rank's bytes in a group goes to other hosts."""

    in_pairs: float  # if it sends the same to each other rank, as exchanges do
    at_least: float  # if each host gets the bytes once, as in all other collectives


def _own_host() -> str:
    if host := os.environ.get("TERSUM_HOST_ID"):
        return host
    if os.environ.get("TERSUM_EMULATE"):
        return f"emulated-{dist.get_rank()}"
    return socket.gethostname() + Path("/proc/sys/kernel/random/boot_id").read_text()


class Hosts:
    """The hosts of the ranks."""

    def __init__(self) -> None:
        self._of_rank: dict[int, str] = {}
        self._spreads: dict[str, Spread] = {}

    def ask(self, group: dist.ProcessGroup) -> Spread:
        """Collective at the first call for a group."""
        if group.group_name not in self._spreads:
            hosts = _groups.all_gather_json(_groups.backend_of(group), _own_host())
            self._of_rank.update(zip(dist.get_process_group_ranks(group), hosts))
        return self.spread(group)

    def spread(self, group: dist.ProcessGroup) -> Spread:
        """Of a group that has been asked, or of a part of one."""
        if group.group_name not in self._spreads:
            hosts = [self._of_rank[rank] for rank in dist.get_process_group_ranks(group)]
            peers, remote = len(hosts) - 1, len(hosts) - hosts.count(hosts[group.rank()])
            self._spreads[group.group_name] = Spread(remote / peers, (len(set(hosts)) - 1) / peers)
        return self._spreads[group.group_name]


class Counters:
    """Of all collectives of a model."""

    def __init__(self) -> None:
        self._sums: dict[str, float] = dict.fromkeys(NAMES, 0.0)

    def count_dense(self, spread: Spread, size: float) -> None:
        """Bytes that no compressor gets."""
        self._sums["bypassed_bytes"] += size
        self.count_sent(size, spread.at_least)
        self.count_replaced(spread, size)

    def count_replaced(self, spread: Spread, size: float) -> None:
        """Bytes that PyTorch would have sent."""
        self._sums["dense_bytes"] += size
        self._sums["link_dense_bytes"] += size * spread.at_least

    def count_sent(self, size: float, to_other_hosts: float) -> None:
        """Bytes that were sent in their place, unless an exchange counts them."""
        self._sums["sent_bytes"] += size
        self._sums["link_sent_bytes"] += size * to_other_hosts

    def count_ended(self, spread: Spread, exchanges: Iterable[Exchange]) -> None:
        """What exchanges have sent that will not be asked again."""
        counters = Traffic().statistics(0, exchanges)
        self.count_sent(counters["sent_bytes"], spread.in_pairs)
        for name in "slices", "overdrawn_slices":
            self._sums[name] += counters[name]

    def read(self, live: Iterable[tuple[Spread, list[Exchange]]]) -> dict[str, int]:
        """With what these exchanges have sent so far."""
        total = Counters()
        total._sums = dict(self._sums)
        for spread, exchanges in live:
            total.count_ended(spread, exchanges)
        return {name: round(value) for name, value in total._sums.items()}
