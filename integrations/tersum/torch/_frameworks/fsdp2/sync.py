"""Supports sync() for sharded replicas, in which ranks with the same shards synchronize."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.nn import Module

from ... import _replicas
from .private import ShardedUnit, sharded_units
from .reductions import NoAllReduce
from .units import is_sharded

_REMEDY = (
    "create a mesh of replicas and shards with init_device_mesh(device, (replicas, shards)). Pass "
    "it to fully_shard(), or pass its shard dimension to fully_shard() and its replica group to "
    "sync(). For a single replica, use compress()"
)


def units_of(model: Module) -> list[ShardedUnit]:
    """Returns FSDP2's parameter groups (units) of all modules that fully_shard() was applied to."""
    return [unit for one in model.modules() if is_sharded(one) for unit in sharded_units(one)]


def named_parameters(model: Module, units: list[ShardedUnit]) -> dict[str, torch.Tensor]:
    """Returns the model's parameters by name as optimizers have them, which under FSDP is sharded.

    After a forward pass, model.named_parameters() may return unsharded ones instead. `units` are
    FSDP's parameter groups from units_of(), in which the sharded ones are looked up.
    """
    shards: dict[torch.Tensor, torch.Tensor] = {}
    for unit in units:
        shards.update(unit.sharded_parameters())
    return {name: shards.get(one, one) for name, one in model.named_parameters()}


def reshard(model: Module) -> None:
    """Frees the unsharded parameters that FSDP has kept, which would miss changes of the shards."""
    modules: list[Any] = [module for module in model.modules() if is_sharded(module)]
    for module in modules:
        module.reshard()


def group_of(model: Module, group: dist.ProcessGroup | None) -> dist.ProcessGroup | None:
    """Returns the group over which to sync: usually `group`.

    If that is None or the default group, and an HSDP mesh spans all ranks, it returns the mesh's
    group of replicas.
    """
    if group is None or group is dist.group.WORLD:
        units = units_of(model)
        parameters: Any = named_parameters(model, units).values()
        sizes = [one.device_mesh.size() for one in parameters if _replicas.is_spread(one)]
        for unit in units:
            if unit.replicas > 1 and dist.get_world_size() in sizes:
                replicas: dist.ProcessGroup = unit.replica_group
                return replicas
    return group


def _shard_of(parameter: Any) -> list[int]:
    """Returns this rank's coordinates in the mesh dimensions that shard the parameter, or []."""
    if not _replicas.is_spread(parameter):
        return []
    mesh = parameter.device_mesh
    places = zip(mesh.get_coordinate(), mesh.shape, parameter.placements)
    return [place for place, size, cut in places if size > 1 and not cut.is_replicate()]


def require_same_shards(communicator: Any, named: dict[str, torch.Tensor]) -> None:
    """Raises ValueError on all ranks unless all hold the same shard of each parameter. Collective.

    It compares the shards' positions in the device mesh, not their values.
    """
    first, *others = _replicas.gather(communicator, {n: _shard_of(p) for n, p in named.items()})
    for name, shard in first.items():
        if any(other.get(name, shard) != shard for other in others):
            raise ValueError(
                f"sync() synchronizes replicas, but {name} is sharded across ranks of its group: "
                f"{_REMEDY}"
            )


def maximum_in_replica(named: dict[str, torch.Tensor], number: int) -> int:
    """Returns the highest `number` of the ranks that share this replica's shards. Collective."""
    spread: Any = [one for one in named.values() if _replicas.is_spread(one)]
    if not spread:
        return number
    mesh = max((one.device_mesh for one in spread), key=lambda its: its.size())
    most = torch.tensor([number], device=_replicas.local(spread[0]).device)
    for group in mesh.get_all_groups():
        dist.all_reduce(most, dist.ReduceOp.MAX, group)
    return int(most)


class AllReduces:
    """Turns off HSDP's per-step all-reduce between the replicas that sync() synchronizes."""

    def __init__(self, model: Module, group: dist.ProcessGroup) -> None:
        """Finds the HSDP modules with two or more replicas in `group`, without changing them yet.

        Raises ValueError if such a module also has replicas outside `group`.
        """
        ranks = set(dist.get_process_group_ranks(group))
        self._units: list[ShardedUnit] = []
        for unit in units_of(model):
            replicas = set(
                dist.get_process_group_ranks(unit.replica_group) if unit.replicas > 1 else ()
            )
            if len(replicas & ranks) <= 1:  # among other ranks it complements sync()
                continue
            if not replicas <= ranks:
                raise ValueError(
                    "the group of sync() has only some of the replicas in the model's mesh, so the "
                    "others would diverge: omit group="
                )
            self._units.append(unit)

    def turn_off(self) -> None:
        """Disables the all-reduces, so that each replica keeps its own gradients."""
        for unit in self._units:
            unit.all_reduce = NoAllReduce()

    def check(self) -> None:
        """Raises ValueError if the program has installed an all-reduce again since turn_off()."""
        if not all(isinstance(unit.all_reduce, NoAllReduce) for unit in self._units):
            raise ValueError(
                "the model all-reduces its gradients between replicas in every step, so sync() "
                "would save nothing: do not call set_custom_all_reduce()"
            )
