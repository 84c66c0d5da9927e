"""The all-gather of the weights of FullyShardedDataParallel."""

from __future__ import annotations

import collections
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from torch import Tensor

from ..counters import Counters, Hosts
from .delta import Deltas

if TYPE_CHECKING:
    from ..fsdp1 import Unit


def deltas_by_group(units: list[Unit], hosts: Hosts, counters: Counters) -> dict[Any, Deltas]:
    """Returns a Deltas for each process group that gains by one. Collective."""
    planned: dict[Any, dict[str, int]] = collections.defaultdict(dict)
    for unit in units:
        if unit.shards > 1:
            size = unit.shards * unit.shard_size * unit.handle._fwd_bwd_param_dtype.itemsize
            planned[unit.module.process_group][unit.name] = size
    made = {group: Deltas(group, hosts, counters, sizes) for group, sizes in planned.items()}
    return {group: deltas for group, deltas in made.items() if deltas.is_useful}


def all_gather_of(unit: Unit, counters: Counters, deltas: Deltas | None) -> Callable[[Tensor], Any]:
    """Returns what replaces the all-gather of the unit's flat parameter."""
    handle, dense = unit.handle, unit.handle._all_gather_flat_param

    def all_gather(whole: Tensor) -> Any:
        # Full precision, as for a checkpoint, would displace the copy that training needs.
        if deltas is None or whole.dtype != handle._fwd_bwd_param_dtype:
            size = whole.nbytes * (unit.shards - 1) / unit.shards
            counters.count_dense_weights(unit.shard_spread, size)
            return dense(whole)
        deltas.all_gather(unit.name, whole, handle.flat_param.data).wait()
        return whole

    return all_gather
