"""Wraps PyTorch's private attributes that tell a parameter's name and which ranks hold it.

All other private names are in tersum/_torch_private.py. Each function has a test.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor
from torch.nn import Module

from ._private_fsdp import ShardedUnit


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


def flats_by_module(model: Any) -> dict[str, Any]:
    """Returns the flat parameters of FSDP1, by the names of their modules."""
    wrapped = set(model.fsdp_modules(model))
    handles = {name: one._handle for name, one in model.named_modules() if one in wrapped}
    return {name: one.flat_param for name, one in handles.items() if one is not None}


def parameters_inside(flat: Any) -> list[Tensor]:
    """Returns what optimizers get of a flat parameter of FSDP1."""
    return list(flat._params or [flat])


def offsets_in(flat: Any) -> dict[str, int]:
    """Returns where each parameter begins in a flat parameter of FSDP1, by its name in there."""
    starts = itertools.accumulate(flat._numels_with_padding, initial=0)
    offsets = (at for at, is_padding in zip(starts, flat._is_padding_mask) if not is_padding)
    return dict(zip(flat._fqns, offsets, strict=True))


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


def root_of(mesh: Any) -> Any:
    """Returns the top-level DeviceMesh from which this one was sliced, or else this one."""
    if hasattr(mesh, "_get_root_mesh"):
        return mesh._get_root_mesh()
    return sys.modules["torch.distributed.device_mesh"]._mesh_resources.get_root_mesh(mesh)


def unflattened_dimensions(root: Any) -> list[tuple[str, frozenset[int]]]:
    """Returns the name and this rank's line of global ranks for each dimension made from `root`.

    The root does not know the meshes that were unflattened from it, but it has their process
    groups. Releases of PyTorch that do not record these give an empty list.
    """
    return [
        (group.group_desc.removeprefix("mesh_"), frozenset(dist.get_process_group_ranks(group)))
        for group in getattr(root, "_pg_registry", {}).values()
        if group.group_desc.startswith("mesh_") and group.size() > 1
    ]


def layout_under_ddp(parameter: Tensor) -> Any:
    """Returns the mesh and placements that a parameter had before DDP made it a plain tensor.

    Returns None if it was no DTensor.
    """
    return getattr(parameter, "_st_info", None)


def original_parameters(model: Any) -> dict[Tensor, str]:
    """Maps the parameters of an FSDP1 model with use_orig_params=True to their names.

    Unlike named_parameters(), it does so inside a forward or backward pass too.
    """
    wrapped = set(model.fsdp_modules(model))
    found: dict[Tensor, str] = {}
    for prefix, module in model.named_modules():
        if module in wrapped and module._handle is not None:
            flat = module._handle.flat_param
            found.update(zip(flat._params or (), (f"{prefix}.{name}" for name in flat._fqns)))
    return found


def names_inside(parameter: Tensor) -> list[str]:
    """Returns the names of the parameters in an FSDP1 flat parameter; [] for other tensors."""
    return list(getattr(parameter, "_fqns", ()))


def flat_root_about_to_run(wrapper: Any) -> Any:
    """Returns `wrapper`, a FullyShardedDataParallel, or None if it is nested in another one.

    FSDP finds out about nesting only in the first forward pass. Before that, it returns `wrapper`.
    """
    return wrapper if wrapper._is_root is not False else None


def flat_wrappers_with_shards(model: Any) -> list[Any]:
    """Returns the model's FullyShardedDataParallel modules that all-gather their weights."""
    wrappers = [one for one in model.fsdp_modules(model) if one._handle is not None]
    return [one for one in wrappers if one._handle.uses_sharded_strategy and one.world_size > 1]


def flat_parameters(model: Any) -> list[Any]:
    """Returns the flat parameters of an FSDP1 model, in which autograd accumulates."""
    return [one._handle.flat_param for one in model.fsdp_modules(model) if one._handle is not None]


def shard_elements(flat: Any) -> int:
    """Returns the elements of a flat parameter's shard, also while it shows the whole weights."""
    return int(flat._sharded_size.numel())


def is_thawed(flat: Any) -> bool:
    """Returns whether a flat parameter will get gradients. Its own flag follows a pass later."""
    return any(one.requires_grad for one in flat._params or [flat])


def shapes_in(flat: Any) -> list[tuple[int, ...]]:
    """Returns the shapes of the original parameters in a flat parameter of FSDP1."""
    return [tuple(shape) for shape in getattr(flat, "_shapes", ())]


def trainable_sizes(flat: Any) -> list[int]:
    """Returns the elements of each trained parameter in a flat one, on all shards together."""
    originals = flat._params or [flat] * len(flat._shapes)
    return [its.numel() for one, its in zip(originals, flat._shapes) if one.requires_grad]


def trainable_flat_elements(model: Any) -> int:
    """Returns how many elements of an FSDP1 model require gradients, on all its shards together."""
    return sum(sum(trainable_sizes(flat)) for flat in flat_parameters(model))


def has_originals(flat: Any) -> bool:
    """Returns whether a flat parameter was made with use_orig_params."""
    return bool(flat._params)


def will_gather_flat(wrapper: Any) -> bool:
    """Returns whether this FullyShardedDataParallel must gather its own weights to run."""
    handle = wrapper._handle
    if handle is None or not handle.uses_sharded_strategy or wrapper.world_size == 1:
        return False
    whole = getattr(handle.flat_param, "_full_param_padded", None)  # The first pass makes it.
    return not is_summoned(wrapper) and (whole is None or whole.untyped_storage().nbytes() == 0)


@contextmanager
def showing_originals(model: Any) -> Iterator[None]:
    """Returns a context in which an FSDP1 model with use_orig_params lists its own parameters.

    Between a forward and a backward pass, some strategies put views in their places.
    """
    shown = []
    for wrapper in flat_wrappers_with_shards(model):
        flat = wrapper._handle.flat_param
        originals = [*(flat._params or ()), *(flat._shared_params or ())]
        for original, info in zip(originals, [*flat._param_infos, *flat._shared_param_infos]):
            shown.append((info, info.module._parameters[info.param_name]))
            info.module._parameters[info.param_name] = original
    try:
        yield
    finally:
        for info, view in reversed(shown):
            info.module._parameters[info.param_name] = view


def reduces_gradients(wrapper: Any) -> bool:
    """Returns whether this FullyShardedDataParallel is outside of no_sync()."""
    return bool(wrapper._sync_gradients)


def is_summoned(wrapper: Any) -> bool:
    """Returns whether this FullyShardedDataParallel is inside a summon_full_params() context."""
    return bool(wrapper.training_state.name == "SUMMON_FULL_PARAMS")
