"""Wraps the private names of FullyShardedDataParallel. Each function has a test."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from torch import Tensor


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


def is_flattened(parameter: Tensor) -> bool:
    """Returns whether the tensor is a flat parameter of FSDP1, or a part of one."""
    return bool(getattr(parameter, "_fsdp_flattened", False))


def replica_group(module: Any) -> dist.ProcessGroup | None:
    """Returns the process group across which a hybrid strategy replicates the module's shards.

    Returns None if the strategy is not hybrid, or if there is only one replica.
    """
    group = module._inter_node_pg if "HYBRID" in module.sharding_strategy.name else None
    return group if group is not None and group.size() > 1 else None


def refuse_unsupported(model: Any) -> None:
    """Raises ValueError if compress() cannot handle this FullyShardedDataParallel.

    That is so if it is known to be nested in another, already has a communication hook, or uses
    tensor parallelism.
    """
    if model._is_root is False:
        raise ValueError(
            "this FullyShardedDataParallel is nested in another one: use Tersum for the outermost"
        )
    for module in model.fsdp_modules(model):
        if module._comm_hook is not None:
            raise ValueError(
                "the model or a part of it already has a communication hook, and Tersum needs to "
                "set its own: leave register_comm_hook() out"
            )
        if module._handle is not None and any(module._handle.flat_param._param_extensions):
            raise ValueError(
                "Tersum does not support FullyShardedDataParallel together with tensor "
                "parallelism: use fully_shard()"
            )
