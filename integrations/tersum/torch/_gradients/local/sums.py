"""Adds gradients up inside each host, and keeps the sums that are meant for other hosts.

Each piece of a gradient has an owner, the rank that receives its total. On each host one rank holds
that host's sum of the piece: the one that has the owner's place on its own host. So a rank holds
its own pieces, and one G-th of those of the other hosts if a host has G ranks.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _devices
from ...._library import Error
from ...._output import Log
from ...._units import amount
from ... import _groups
from ..._budget import USUAL, Budget
from ..._counters import Counters, Hosts
from ..._weights.delta import place_of
from ..pieces import EVERY_RANK, Piece, PieceSums
from ..rules import Choice
from ..window import Window, busy_bytes
from . import LOCAL, LOCAL_ON_GPU
from .share import Share

log = Log()


class Limits(NamedTuple):
    """Says how much of the gradients may be in flight inside a host, and how they are fused."""

    in_flight: float = 0  # in bytes; with 0, it follows the largest module
    fused: int = 1  # Pieces for one rank share a message up to so many bytes.
    is_busy: Callable[[Any], bool] = lambda _: False  # as for Window
    budget: Budget = USUAL


class _Held(NamedTuple):
    """A piece whose sum this rank keeps for another host."""

    start: int  # in the vector of all pieces of its parameter
    size: int
    at: int  # in the share


class _Layout:
    """Knows which rank of each host holds the sums for an owner."""

    def __init__(self, arrangement: Sequence[int]) -> None:
        """Takes for each rank the lowest rank of its host, as Hosts.arrangement() returns them."""
        members = collections.defaultdict(list)
        for rank, first in enumerate(arrangement):
            members[first].append(rank)
        self.hosts = list(members.values())
        self.host_of = [members[first] for first in arrangement]
        self._seats = [host.index(rank) for rank, host in enumerate(self.host_of)]

    def seat(self, owner: int, host: Sequence[int]) -> int:
        """Returns the index in `host` of the rank that holds the sums for `owner`."""
        return self._seats[owner] % len(host)

    def bytes_kept(self, pieces: Iterable[Piece]) -> collections.Counter[int]:
        """Returns how many bytes each rank would keep of these pieces."""
        kept: collections.Counter[int] = collections.Counter()
        for piece in pieces:
            for host in self.hosts:
                if host is not self.host_of[piece.owner]:
                    kept[host[self.seat(piece.owner, host)]] += 4 * piece.size
        return kept

    def per_host(self, kept: Mapping[int, int]) -> int:
        """Returns the least budget of a host at which each rank has room for its `kept` bytes."""
        return max((size * len(self.host_of[rank]) for rank, size in kept.items()), default=0)


class HostSums:
    """Sums the gradients of one process group inside each host, without loss or link traffic.

    A backward pass is any number of start() calls, and then finish(). Gradients are given as for
    PieceSums: by parameter name, each as one vector with all its pieces.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        hosts: Hosts,
        counters: Counters,
        modules: Sequence[Sequence[Piece]],
        device: torch.device,
        spec: str,
        limits: Limits,
        others: Sequence[_groups.Backend] = (),
    ) -> None:
        """Takes memory for the modules that fit the budget, and logs if some do not. Collective.

        Call it after the copies of weights="delta" have been made, since they share that budget.

        hosts: Finds out which ranks share a host, and knows what memory the model keeps there.
        counters: Get the bytes that are sent inside the host.
        modules: The pieces of each module's trained parameters. A module fits whole or not at all.
            One with a piece that all ranks receive is left out.
        device: That of the gradients.
        spec: LOCAL or LOCAL_ON_GPU.
        others: They reach the groups that train replicas of these modules' parameters, as under
            tensor parallelism. All take the same modules, or the replicas would drift apart.
        """
        self._counters, self._device, self._budget = counters, device, limits.budget
        backend, layout = _groups.backend_of(group), _Layout(hosts.arrangement(group))
        self._is_first, host = backend.rank() == 0, layout.host_of[backend.rank()]
        self._local, self._others = backend.apart(host), others
        place = place_of(device, on_gpu=spec == LOCAL_ON_GPU)
        owned = [one for one in modules if one and all(p.owner != EVERY_RANK for p in one)]
        fitting = self._fit(backend, layout, hosts, owned, place)
        self._known = {piece.parameter for module in modules for piece in module}
        self._has_warned = False
        self._held: dict[str, list[_Held]] = {}
        self._pieces: list[Piece] = []  # their owners are the holders, counted within the host
        ends: collections.Counter[str] = collections.Counter()
        elements = 0
        for piece in (piece for module in fitting for piece in module):
            seat, held = layout.seat(piece.owner, host), self._held.setdefault(piece.parameter, [])
            self._pieces.append(piece._replace(owner=seat))
            if seat == self._local.rank() and piece.owner != backend.rank():
                held.append(_Held(ends[piece.parameter], piece.size, elements))
                elements += piece.size
            ends[piece.parameter] += piece.size
        self._share = self._allocate(backend, elements, place)
        self._dtypes = {piece.parameter: piece.dtype for piece in self._pieces}
        self._unused = set(self._held)  # their dtypes are still a guess
        self._fused, self._sums = limits.fused, self._plan(limits.fused)
        self._counted = 0
        sizes = [sum(piece.size * piece.dtype.itemsize for piece in one) for one in fitting]
        limit = limits.in_flight or busy_bytes(max(sizes, default=0))
        most = limits.budget.window / 2  # The share may still be reading as much again.
        self._window = Window(
            limit, self._deliver, lambda values: values.nbytes, limits.is_busy, pause=0, most=most
        )
        self._started: dict[Any, tuple[Mapping[str, Tensor], Callable[[], None]]] = {}
        self.kept: dict[str, None] = {}  # the names that have a sum, in the same order on all ranks

    def _fit(
        self,
        backend: _groups.Backend,
        layout: _Layout,
        hosts: Hosts,
        modules: Sequence[Sequence[Piece]],
        place: str,
    ) -> list[Sequence[Piece]]:
        """Returns the modules for which all hosts have room in `place`. Collective."""
        _devices.release_cached_memory(self._device)
        room = hosts.room(backend, place, self._device)
        fits = torch.zeros(len(modules), dtype=torch.uint8, device="cpu")
        taken: collections.Counter[int] = collections.Counter()
        for index, module in enumerate(modules):
            if layout.per_host(more := taken + layout.bytes_kept(module)) <= room:
                fits[index], taken = 1, more
        for other in self._others:
            _groups.all_reduce(other, fits, "min")
        fitting = list(itertools.compress(modules, fits.tolist()))
        hosts.kept_bytes[place] += layout.per_host(taken)
        if len(fitting) < len(modules) and self._is_first:
            needed = layout.per_host(layout.bytes_kept(p for one in modules for p in one))
            remedy = f'Use "{LOCAL}", free GPU memory' if place == "device" else "Free host memory"
            log.warning(
                'tersum: accumulation="%s" needs %s per host, but only %s is available. So '
                "%d of %d modules send their gradients after every micro-batch. %s, or raise "
                'TERSUM_DELTA_BYTES: by default, local accumulation and weights="delta" together '
                "use at most half of the free memory",
                *(LOCAL, amount(needed), amount(room)),
                *(len(modules) - len(fitting), len(modules), remedy),
            )
        return fitting

    def _allocate(self, backend: _groups.Backend, elements: int, place: str) -> Share:
        """Returns this rank's share. If any rank gets no memory, no module is taken. Collective."""
        share = None
        try:
            share = Share(elements, self._device, place)
        except (Error, torch.OutOfMemoryError) as error:
            log.warning(
                "tersum: this rank cannot allocate memory for local accumulation, so all gradients "
                "are sent after every micro-batch: %s",
                error,
            )
        failures = torch.tensor([int(share is None)], device="cpu")
        for one in backend, *self._others:
            _groups.all_reduce(one, failures)
        if share is not None and not failures:
            return share
        self._held, self._pieces = {}, []
        return Share(0, self._device, place)

    def _plan(self, fused: int) -> PieceSums | None:
        """Returns an exchange between this host's ranks, or None if it has only one. Collective."""
        if self._local.size() == 1 or not self._pieces:
            return None
        pieces = [one._replace(dtype=self._dtypes[one.parameter]) for one in self._pieces]
        arguments = self._local, Choice("none", ";"), pieces, self._held, self._device, fused
        return PieceSums("host", *arguments, sums_on_gpus=True, budget=self._budget)

    def takes(self, names: Collection[str]) -> bool:
        """Returns whether there is room for the sums of all these parameters.

        It warns of those that were frozen when the room was shared out.
        """
        if unknown := [name for name in names if name not in self._known]:
            self.warn_of_unfrozen(unknown[0])
        return all(name in self._held for name in names)

    def warn_of_unfrozen(self, name: str) -> None:
        """Logs once that `name` has no room, because it was not trained from the start."""
        if self._is_first and not self._has_warned:
            self._has_warned = True
            log.warning(
                "tersum: modules whose parameters were unfrozen after compress(), as in '%s', "
                "send their gradients after every micro-batch. To accumulate them locally, close "
                "the reducer and call compress() again",
                name,
            )

    def has_seen(self, key: Any) -> bool:
        """Returns whether start() has got this key since the last finish()."""
        return self._window.has_seen(key)

    def start(
        self, key: Any, gradients: Mapping[str, Tensor], buffer: Tensor, then: Callable[[], None]
    ) -> None:
        """Starts to sum gradients in place inside the host. Call it on all ranks.

        It blocks for older sums if too much is in flight.

        key: Identifies the module or parameter.
        gradients: Views of `buffer` by parameter name. takes() must be true for them.
        then: A later call runs this, once this rank's own pieces hold the host's sums. It may
            change only these pieces, unless it calls join() first.
        """
        others = [name for name in gradients if self._dtypes[name] != buffer.dtype]
        if others or self.has_seen(key):
            self.finish()
        if others:  # The gradients that are still to come probably have this dtype too.
            old = self._dtypes[others[0]]
            others += [name for name in self._unused if self._dtypes[name] == old]
            self._dtypes.update(dict.fromkeys(others, buffer.dtype))
            self._sums, self._counted = self._plan(self._fused), 0
        self._unused.difference_update(gradients)
        if self._sums is not None:
            self._sums.submit(gradients, 1.0)
        self._started[key] = gradients, then
        self._window.add(key, self._sums, list(gradients), buffer)

    def fit(self) -> None:
        """Finishes sums, if need be also the newest, until the rest fit the budget."""
        if not self._window.has_room():
            self._window.fit()
            self.join()

    @torch.no_grad()
    def _deliver(self, arrived: dict[Any, Tensor]) -> None:
        """Keeps the finished sums for other hosts, and runs the callbacks that start() has got."""
        started = [self._started.pop(key) for key in arrived if key in self._started]
        terms = [
            (at, values[start : start + size], name in self.kept)
            for gradients, _ in started
            for name, values in gradients.items()
            for start, size, at in self._held[name]
        ]
        if terms:
            self._share.accumulate(terms)
        for gradients, then in started:
            self.kept.update(dict.fromkeys(gradients))
            then()

    def join(self) -> None:
        """Makes the current stream wait until the finished sums have been read."""
        self._share.join()

    def finish(self, discards: bool = False) -> None:
        """Blocks until all sums are finished, and delivers them unless it `discards` them."""
        if discards:
            self._started = {}
        self._window.finish()
        self.join()
        if self._sums is not None:
            before, self._counted = self._counted, self._sums.exchange.counters()["sent_bytes"]
            self._counters.count_measured(self._counted - before, 0)

    @torch.no_grad()
    def add_to(self, gradients: Mapping[str, Tensor]) -> None:
        """Adds the kept sums to these gradients, which must be exchanged next, and forgets them."""
        for name, values in gradients.items():
            for start, size, at in self._held[name] if name in self.kept else ():
                self._share.add_to(at, values[start : start + size])
        self.drop(gradients)

    def drop(self, names: Iterable[str]) -> None:
        """Forgets the kept sums of these parameters."""
        for name in list(names):
            self.kept.pop(name, None)

    def clear_columns(self, name: str, first: int, count: int) -> None:
        """Sets `count` elements of each kept piece of a parameter to zero, from `first` on."""
        zeros = torch.zeros(count, dtype=torch.float32, device=self._device)
        self._share.accumulate([(held.at + first, zeros, False) for held in self._held[name]])

    def close(self) -> None:
        """Frees all memory."""
        self.finish(discards=True)
        self.kept, self._held, self._sums = {}, {}, None
        self._share.close()
        self._local.shutdown()
