"""Finds and describes the units of a model, which are what each call of fully_shard() manages.

Like private.py, it wraps private names of PyTorch. Each function has a test.
"""

from __future__ import annotations

import sys
from typing import Any, NamedTuple

import torch
from torch.nn import Module

from .private import ShardedUnit, sharded_units


def is_sharded(module: object) -> bool:
    """Returns whether fully_shard() was called for this module."""
    fsdp = sys.modules.get("torch.distributed.fsdp")  # importing it takes a second
    return fsdp is not None and isinstance(module, fsdp.FSDPModule)


class ShardedParameter(NamedTuple):
    """Describes a parameter that fully_shard() manages. It keeps its modules alive."""

    places: list[tuple[Module, str]]  # each module that has it, with the attribute's name
    layout: Any  # its mesh and placements before fully_shard(); None if it was a plain tensor
    packs_itself: bool  # a tensor subclass decides what is gathered in its place


def parameters_in(unit: ShardedUnit) -> list[ShardedParameter]:
    """Describes the parameters that one fully_shard() call manages, in the order of its buffers."""
    found = []
    for one in unit._unit.fsdp_params:
        info = one._module_info
        shared = zip(info.shared_modules, info.shared_param_names)
        layout = None
        if one.is_dtensor:
            has_new_name = hasattr(one, "_unsharded_dtensor_spec")
            layout = one._unsharded_dtensor_spec if has_new_name else one._tp_spec
        packs_itself = hasattr(one._sharded_local_tensor, "fsdp_pre_all_gather")
        places = [(info.module, info.param_name), *shared]
        found.append(ShardedParameter(places, layout, packs_itself))
    return found


def mesh_of(unit: ShardedUnit) -> Any:
    """Returns the data-parallel DeviceMesh of the parameters of one fully_shard() call."""
    return unit._unit.mesh_info.mesh


def is_gathered(unit: ShardedUnit) -> bool:
    """Returns whether the parameters of one fully_shard() call are unsharded or being gathered."""
    return bool(unit._unit.is_unsharded or unit._unit._all_gather_result is not None)


def set_collectives(unit: ShardedUnit, all_gather: Any, reduce_scatter: Any) -> None:
    """Makes FSDP use these two collectives for the parameters of one fully_shard() call.

    PyTorch's public setters refuse a module whose parameters have several meshes.
    """
    unit._unit._all_gather_comm, unit._unit._reduce_scatter_comm = all_gather, reduce_scatter


def named_units(model: torch.nn.Module) -> list[tuple[str, str, ShardedUnit]]:
    """Returns (unique name, module name, unit) for each FSDP parameter group (unit) of the model.

    A sharded module has one unit for each mesh. The first has the module's name, and further ones
    add "/1" and so on. A unit that several modules share is listed once.
    """
    found = {}  # by identity, because modules may share a unit
    for name, module in model.named_modules():
        for number, unit in enumerate(sharded_units(module) if is_sharded(module) else []):
            found[unit.identity] = f"{name}/{number}" if number else name, name, unit
    return list(found.values())


def units_in(model: torch.nn.Module) -> list[ShardedUnit]:
    """Returns the model's FSDP parameter groups, each of them once."""
    return [unit for _, _, unit in named_units(model)]


def has_shards(model: torch.nn.Module) -> bool:
    """Returns whether fully_shard() has split any of the model's parameters over several ranks."""
    return any(unit.shards > 1 for unit in units_in(model))


def will_gather(model: torch.nn.Module) -> bool:
    """Returns whether the coming forward pass will all-gather weights, and so is collective.

    It is False if any sharded submodule is unsharded or being gathered, since one rank may run
    alone after unshard(). The root counts only if no submodule is sharded, because programs also
    prefetch it with that call.
    """
    units = [(name, unit) for _, name, unit in named_units(model) if unit.shards > 1]
    inner = [unit for name, unit in units if name] or [unit for _, unit in units]
    return not any(map(is_gathered, inner))
