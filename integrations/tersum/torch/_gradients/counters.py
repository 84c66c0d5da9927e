"""The bytes of a model's collectives, and the part of them that leaves the host."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import torch.distributed as dist

from ... import _torch_private
from .. import _groups
from .exchange import Exchange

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
    """Which part of the bytes that ranks send in a collective goes to other hosts."""

    ring: float  # in a ring over all ranks
    once: float  # if each host gets them once, as with Tersum
    of_group: float  # the one that holds for the group's own backend

    def by_tersum(self) -> Spread:
        """For calls that Tersum makes beside the group's backend."""
        return self._replace(of_group=self.once)


def all_reduce_bytes(size: int, ranks: int) -> float:
    """What each rank sends in an all-reduce of `size` bytes."""
    return 2 * size * (ranks - 1) / ranks


def _own_host() -> str:
    if host := os.environ.get("TERSUM_HOST_ID"):
        return host
    if os.environ.get("TERSUM_EMULATE"):
        return f"emulated-{dist.get_rank()}"
    return socket.gethostname() + Path("/proc/sys/kernel/random/boot_id").read_text()


def _spread_over(hosts: list[str], group: dist.ProcessGroup) -> Spread:
    count = len(set(hosts))
    ring, once = count / len(hosts) * (count > 1), (count - 1) / max(1, len(hosts) - 1)
    is_ours = set(_torch_private.backend_names(group).values()) == {"tersum"}
    return Spread(ring, once, once if is_ours else ring)


class Hosts:
    """The hosts of the ranks."""

    def __init__(self) -> None:
        self._of_rank: dict[int, str] = {}
        self._spreads: dict[str, Spread] = {}
        self._arrangements: dict[str, list[int]] = {}

    def ask(self, group: dist.ProcessGroup) -> Spread:
        """Collective at the first call for a group."""
        if group.group_name not in self._spreads:
            hosts = _groups.all_gather_json(_groups.backend_of(group), _own_host())
            self._of_rank.update(zip(dist.get_process_group_ranks(group), hosts))
            self._arrangements[group.group_name] = [hosts.index(one) for one in hosts]
            # From the answers: after reconfigure(), PyTorch may still list the earlier ranks.
            self._spreads[group.group_name] = _spread_over(hosts, group)
        return self._spreads[group.group_name]

    def arrangement(self, group: dist.ProcessGroup) -> list[int]:
        """For each rank of the group, the first one on its host. Collective, as ask() is."""
        self.ask(group)
        return self._arrangements[group.group_name]

    def spread(self, group: dist.ProcessGroup) -> Spread:
        """Of a group that has been asked, or of a part of one."""
        if group.group_name not in self._spreads:
            hosts = [self._of_rank[rank] for rank in dist.get_process_group_ranks(group)]
            self._spreads[group.group_name] = _spread_over(hosts, group)
        return self._spreads[group.group_name]


class Counters:
    """Of all collectives of a model."""

    def __init__(self) -> None:
        self._sums: dict[str, float] = dict.fromkeys(NAMES, 0.0)
        self.link_weight_bytes = 0.0  # those of link_sent_bytes that were dense weights

    def count_dense(self, spread: Spread, size: float) -> None:
        """Bytes that no compressor gets."""
        self._sums["bypassed_bytes"] += size
        self._sums["sent_bytes"] += size
        self._sums["link_sent_bytes"] += size * spread.of_group
        self.count_replaced(spread, size)

    def count_dense_weights(self, spread: Spread, size: float) -> None:
        """count_dense() for an all-gather of weights."""
        self.count_dense(spread, size)
        self.link_weight_bytes += size * spread.of_group

    def count_replaced(self, spread: Spread, size: float) -> None:
        """Bytes that PyTorch would have sent."""
        self._sums["dense_bytes"] += size
        self._sums["link_dense_bytes"] += size * spread.ring

    def count_sent(self, spread: Spread, size: float) -> None:
        """Bytes that Tersum has sent in their place, unless an exchange counts them."""
        self.count_measured(size, size * spread.once)

    def count_measured(self, size: float, on_link: float) -> None:
        """The same, where the part that has left the host is known."""
        self._sums["sent_bytes"] += size
        self._sums["link_sent_bytes"] += on_link

    def count_ended(self, exchanges: Iterable[Exchange]) -> None:
        """What exchanges have sent that will not be asked again."""
        for exchange in exchanges:
            counters = exchange.counters()
            for name in "sent_bytes", "link_sent_bytes", "slices", "overdrawn_slices":
                self._sums[name] += counters[name]

    def read(self, steps: int, live: Iterable[Exchange]) -> dict[str, int]:
        """What tersum.torch.statistics() gives, with what these exchanges have sent so far."""
        total = Counters()
        total._sums = dict(self._sums)
        total.count_ended(live)
        return {"steps": steps, **{name: round(value) for name, value in total._sums.items()}}
