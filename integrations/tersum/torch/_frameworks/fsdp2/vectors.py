"""Maps a fully_shard() collective onto an Exchange, with one vector for each run and shard."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

import torch
import torch.distributed as dist
from torch import Tensor

from ...._exchange.plan import Segment
from ..._compressed import COMPRESSIBLE
from ..._gradients.exchange import Declared, Exchange
from ..._gradients.saved_bytes import about, bytes_of
from .cuts import Run
from .private import ShardedUnit
from .saved import pieces


class Vectors:
    """Reduces some gradients of a fully_shard() module through one Exchange, as flat vectors.

    There is one vector for each shard and run. A run is a list of indices of parameters whose
    gradients are concatenated.
    """

    def __init__(
        self,
        exchange: Exchange,
        unit: ShardedUnit,
        is_scatter: bool,
        runs: Mapping[str, Run],
        segments: Sequence[Segment],
    ) -> None:
        """Orders the runs by length, as `runs`. Call plan() or load() before submit().

        is_scatter: If True, each shard's result goes only to its owner, as in a reduce-scatter.
            Otherwise this rank's shard is all-reduced across replicas.
        runs: The runs by name. Random draws and saved residuals depend on these names.
        segments: Describes the shard of each of the unit's parameters.
        """
        self.exchange, self._unit = exchange, unit
        self._lengths = {name: sum(unit.sizes[i] for i in run) for name, run in runs.items()}
        # Short vectors stay uncompressed, and only neighbours with one compressor share messages.
        self._names = sorted(runs, key=self._lengths.__getitem__)
        self.runs = [runs[name] for name in self._names]
        self._segments = {name: tuple(segments[i] for i in run) for name, run in runs.items()}
        self.members = sorted(index for run in self.runs for index in run)
        shards = range(unit.shards)
        self._owners = {shard: shard for shard in shards} if is_scatter else {unit.shard: -1}
        self._planned: tuple[torch.dtype, bool] | None = None

    def _sums(self, sums: bool) -> bool:
        """Returns whether results are sums, which an exchange with state has decided already."""
        return self.exchange.sums if self.exchange.has_state else sums

    def is_planned(self, dtype: torch.dtype, sums: bool) -> bool:
        """Returns whether plan() would do nothing for these arguments."""
        return self._planned == (dtype, self._sums(sums))

    def plan(self, dtype: torch.dtype | None = None, sums: bool = False) -> None:
        """Declares the vectors to the exchange. It is collective, unless nothing changes.

        Raises ValueError if the compressor applies momentum.

        dtype: That of the gradients. By default it is the one in which FSDP will reduce.
        sums: If True, results are sums instead of averages. Once the exchange has state, this is
            ignored and the earlier value stays.
        """
        dtype = dtype or self._unit.reduced_dtype()
        if dtype not in COMPRESSIBLE:  # A stored state may have an exchange that no step has used.
            dtype = torch.float32
        if self.is_planned(dtype, sums):
            return
        sums = self._sums(sums)
        gradients = [
            Declared(
                f"{name}[{shard}]",
                (self._lengths[name],),
                dtype,
                0,
                owner,
                segments=self._segments[name],
            )
            for shard, owner in self._owners.items()
            for name in self._names
        ]
        self._planned = None
        self.exchange.plan(gradients, sums)
        if any(self.exchange.momenta().values()):
            raise ValueError(
                "this compressor applies momentum, which fully_shard() does not support: use a "
                "compressor without momentum"
            )
        self._planned = dtype, sums

    def note_muon(self, indices: Set[int]) -> None:
        """Notes that Muon updates these parameters, and so takes the vectors that have one."""
        names = [name for name, run in zip(self._names, self.runs) if not indices.isdisjoint(run)]
        self.exchange.note_muon({f"{name}[{shard}]" for name in names for shard in self._owners})

    def submit(self, blocks: Sequence[Tensor]) -> dist.Work:
        """Starts to reduce `blocks` in place across ranks, and returns the Work to wait for.

        blocks: One matrix for each of `runs`, in that order. It has a row for each shard in a
            reduce-scatter, where only this rank's row gets a result, and otherwise a single row.
        """
        vectors = [row for rows in zip(*(block.unbind() for block in blocks)) for row in rows]
        return self.exchange.submit(range(len(vectors)), vectors)

    def drop_state(self) -> dict[int, Tensor]:
        """Goes on without state, and returns what it owes of each parameter's shard. Collective.

        The values are averages, unless the exchange sums.
        """
        owed = {}
        for update in self.exchange.drop_state():
            for name, run in zip(self._names, self.runs, strict=True):
                if (values := update.get(f"{name}[{self._unit.shard}]")) is not None:
                    owed.update(pieces(values, run, self._unit.sizes))
        return owed

    def fits(self, saved: Tensor) -> bool:
        """Plans the exchange, and returns whether saved residuals have its sizes. Collective."""
        self.plan(sums=about(saved).sums)
        kept = self.exchange.kept
        return not kept.gradients or kept.fit_of(bytes_of(saved))[1]

    def load(self, saved: Tensor) -> None:
        """Plans the exchange, and replaces its residuals and step by saved ones. Collective.

        saved: What Exchange.save() returned on this rank, for the same runs.
        """
        self.exchange.forget()
        self.plan(sums=about(saved).sums)
        self.exchange.load([saved])
