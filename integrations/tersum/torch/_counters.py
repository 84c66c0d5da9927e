"""Counts the bytes that a model's collectives send, and how many of them go to other hosts."""

from __future__ import annotations

import collections
import ctypes
from collections.abc import Iterable
from typing import NamedTuple, Protocol

import torch
import torch.distributed as dist

from .. import _devices, _torch_private
from .._communicator import _DELTA_PLACES
from .._exchange.sizes import host_id
from .._library import get
from .._steps import counts_of
from . import _groups
from ._errors import translated

NAMES = (
    "sent_bytes",
    "dense_bytes",
    "bypassed_bytes",
    "link_sent_bytes",
    "link_dense_bytes",
    "slices",
    "overdrawn_slices",
)

known_hosts: set[str] = set()  # the hosts of all groups in which this rank has set up a model


class _Exchange(Protocol):
    """The interface of an object that reduces gradients across ranks and counts what it sends."""

    def counters(self) -> dict[str, int]:
        """Returns its totals so far by name, such as "sent_bytes" and "slices"."""


class Spread(NamedTuple):
    """The fraction of a collective's sent bytes that goes to other hosts, for each algorithm."""

    ring: float  # in a ring over all ranks
    once: float  # if each host receives them once, as with Tersum
    of_group: float  # whichever of the two applies to the group's own backend

    def by_tersum(self) -> Spread:
        """Returns a copy for a collective that Tersum runs: its `of_group` is set to `once`."""
        return self._replace(of_group=self.once)


def all_reduce_bytes(size: int, ranks: int) -> float:
    """Returns the bytes that each rank sends in a ring all-reduce of `size` bytes."""
    return 2 * size * (ranks - 1) / ranks


def _own_host() -> str:
    """Returns a string that is the same for exactly the ranks that share this rank's host."""
    return host_id(dist.get_rank())


def _spread_over(hosts: list[str], group: dist.ProcessGroup) -> Spread:
    """Returns the fractions of a group's sent bytes that go to other hosts.

    hosts: The name of the host of each of the group's ranks.
    """
    count = len(set(hosts))
    ring = (count > 1) / hosts.count(hosts[group.rank()])  # One of a host's ranks sends it all.
    once = (count - 1) / max(1, len(hosts) - 1)
    is_ours = set(_torch_private.backend_names(group).values()) == {"tersum"}
    return Spread(ring, once, once if is_ours else ring)


class Hosts:
    """Finds out and caches which host each rank of a process group runs on."""

    def __init__(self) -> None:
        self._of_rank: dict[int, str] = {}
        self._spreads: dict[str, Spread] = {}
        self._arrangements: dict[str, list[int]] = {}
        # What each host keeps for the model in each kind of memory, all of it from one budget.
        self.kept_bytes: collections.Counter[str] = collections.Counter()

    def room(self, backend: _groups.Backend, place: str, device: torch.device) -> int:
        """Returns how many more bytes each host may keep in this kind of memory. Collective."""
        with translated(), _devices.on_device(device):
            arguments = ctypes.c_uint64, _DELTA_PLACES[place], self.kept_bytes[place]
            return int(get("share_room", backend.communicator.handle, *arguments))

    def ask(self, group: dist.ProcessGroup) -> Spread:
        """Returns the fractions of the group's sent bytes that go to other hosts.

        The first call for a group is collective, and all-gathers the names of the ranks' hosts.
        """
        if group.group_name not in self._spreads:
            hosts = _groups.all_gather_json(_groups.backend_of(group), _own_host())
            known_hosts.update(hosts)
            self._of_rank.update(zip(dist.get_process_group_ranks(group), hosts))
            self._arrangements[group.group_name] = [hosts.index(one) for one in hosts]
            # This uses the gathered hosts: after reconfigure(), PyTorch may list the old ranks.
            self._spreads[group.group_name] = _spread_over(hosts, group)
        return self._spreads[group.group_name]

    def arrangement(self, group: dist.ProcessGroup) -> list[int]:
        """Returns, for each rank of the group, the lowest rank that runs on the same host.

        Ranks are counted within the group. It is collective if ask() has not yet seen the group.
        """
        self.ask(group)
        return self._arrangements[group.group_name]

    def spread(self, group: dist.ProcessGroup) -> Spread:
        """Returns the fractions of the group's sent bytes that go to other hosts. Not collective.

        Raises KeyError unless each of its ranks is in some group that ask() has been called for.
        """
        if group.group_name not in self._spreads:
            hosts = [self._of_rank[rank] for rank in dist.get_process_group_ranks(group)]
            self._spreads[group.group_name] = _spread_over(hosts, group)
        return self._spreads[group.group_name]


class Counters:
    """Sums the bytes of all collectives of one model, for statistics()."""

    def __init__(self) -> None:
        self._sums: dict[str, float] = dict.fromkeys(NAMES, 0.0)
        self.link_weight_bytes = 0.0  # the part of link_sent_bytes that was uncompressed weights
        self.link_coded_weight_bytes = 0.0  # the part that was changes, or quantised weights
        self.link_dense_weight_bytes = 0.0  # the part of link_dense_bytes that stands for weights
        self._weight_bytes = self._dense_weight_bytes = 0.0  # also those within a host
        self._copied, self._to_copy = 0, 0

    def count_copy(self, kept: int, planned: int) -> None:
        """Notes that delta keeps a copy of so many bytes of the `planned` weights."""
        self._copied, self._to_copy = self._copied + kept, self._to_copy + planned

    @property
    def copied(self) -> float:
        """The fraction of the weights of which delta keeps a copy, or 1 if it has planned none."""
        return min(1, self._copied / self._to_copy) if self._to_copy else 1

    def count_dense(self, spread: Spread, size: float) -> None:
        """Counts `size` bytes that this rank has sent uncompressed, as it would without Tersum.

        They are added to sent_bytes, dense_bytes and bypassed_bytes. `spread` gives the fractions
        that go to other hosts, which are added to link_sent_bytes and link_dense_bytes.
        """
        self._sums["bypassed_bytes"] += size
        self._sums["sent_bytes"] += size
        self._sums["link_sent_bytes"] += size * spread.of_group
        self.count_replaced(spread, size)

    def count_dense_weights(self, spread: Spread, size: float) -> None:
        """Counts `size` bytes of weights that this rank has sent in an uncompressed all-gather.

        It calls count_dense(), and adds the part that goes to other hosts to `link_weight_bytes`.
        """
        self.count_dense(spread, size)
        self._weight_bytes += size
        self._dense_weight_bytes += size
        self.link_weight_bytes += size * spread.of_group
        self.link_dense_weight_bytes += size * spread.ring

    def count_replaced_weights(self, spread: Spread, size: float) -> None:
        """Does what count_replaced() does, for the bytes of an all-gather of weights."""
        self.count_replaced(spread, size)
        self._dense_weight_bytes += size
        self.link_dense_weight_bytes += size * spread.ring

    def count_replaced(self, spread: Spread, size: float) -> None:
        """Adds to dense_bytes the `size` bytes that this rank would have sent without Tersum.

        The fraction `spread.ring`, which would have left the host, is added to link_dense_bytes.
        """
        self._sums["dense_bytes"] += size
        self._sums["link_dense_bytes"] += size * spread.ring

    def count_sent(self, spread: Spread, size: float) -> None:
        """Adds to sent_bytes the `size` compressed bytes that this rank has sent.

        The fraction `spread.once`, which goes to other hosts, is added to link_sent_bytes. Do not
        call it for the bytes of a gradient exchange, which read() and count_ended() add.
        """
        self._weight_bytes += size
        self.count_measured(size, size * spread.once)

    def count_measured(self, size: float, on_link: float) -> None:
        """Adds `size` to sent_bytes, and `on_link`, what left the host, to link_sent_bytes."""
        self._sums["sent_bytes"] += size
        self._sums["link_sent_bytes"] += on_link
        self.link_coded_weight_bytes += on_link

    def count_ended(self, exchanges: Iterable[_Exchange]) -> None:
        """Adds to these counters what the exchanges have sent. Call it before discarding them."""
        for exchange in exchanges:
            counters = exchange.counters()
            for name in "sent_bytes", "link_sent_bytes", "slices", "overdrawn_slices":
                self._sums[name] += counters[name]

    def read(self, steps: int, live: Iterable[_Exchange]) -> dict[str, int]:
        """Returns all counters by name, rounded to integers. It does not change them.

        steps: The value to report under the key "steps".
        live: The gradient exchanges still in use. What they have sent so far is included.
        """
        total = Counters()
        total._sums = dict(self._sums)
        total.count_ended(live)
        return {"steps": steps, **{name: round(value) for name, value in total._sums.items()}}

    def for_meter(self, steps: int, live: Iterable[_Exchange]) -> dict[str, float]:
        """Returns the totals that the step meter needs. The arguments are those of read()."""
        weights = {
            "weight_bytes": self._weight_bytes,
            "dense_weight_bytes": self._dense_weight_bytes,
            "link_weight_bytes": self.link_weight_bytes + self.link_coded_weight_bytes,
            "link_dense_weight_bytes": self.link_dense_weight_bytes,
        }
        return counts_of({**self.read(steps, live), **weights})
