"""Recognizes and unwraps the wrappers that frameworks put around optimizers and models."""

from __future__ import annotations

import sys
import weakref
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from .._optimizers import parameters_of as parameters_of

# DDP modules whose all-reduce is still off after the sync() or DeMo that disabled it was closed.
left_off: weakref.WeakSet[Any] = weakref.WeakSet()


def unwrap_optimizer(optimizer: Any) -> Optimizer:
    """Returns the innermost optimizer that still updates all parameters of `optimizer`.

    A wrapper holds one optimizer with the same parameters, as those of Accelerate, Lightning and
    Fabric do. ZeroRedundancyOptimizer is returned itself: the one inside has only a part of them.
    Raises ValueError if there is no torch.optim.Optimizer.
    """
    seen: list[Any] = []
    while hasattr(optimizer, "param_groups") and not any(optimizer is one for one in seen):
        seen.append(optimizer)
        own = set(map(id, parameters_of(optimizer)))
        inner = {
            id(value): value
            for value in vars(optimizer).values()
            if isinstance(value, Optimizer) and set(map(id, parameters_of(value))) == own
        }
        if len(inner) != 1:
            break
        (optimizer,) = inner.values()
    if not isinstance(optimizer, Optimizer):
        raise ValueError(
            f"{type(optimizer).__name__} is not a torch.optim.Optimizer, and wraps none that has "
            "its parameters: pass the optimizer that updates the model"
        )
    return optimizer


def is_sharded(module: object) -> bool:
    """Returns whether fully_shard() was called for this module."""
    fsdp = sys.modules.get("torch.distributed.fsdp")  # importing it takes a second
    return fsdp is not None and isinstance(module, fsdp.FSDPModule)


def reshard(model: torch.nn.Module) -> None:
    """Frees the gathered weights of fully_shard(), so that the modules show their shards again."""
    for module in filter(is_sharded, model.modules()):
        module.reshard()  # type: ignore[operator]


def is_fsdp1(module: object) -> bool:
    """Returns whether this is a FullyShardedDataParallel."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return fsdp is not None and isinstance(module, fsdp.FullyShardedDataParallel)


def is_deepspeed(module: object) -> bool:
    """Returns whether this is a DeepSpeedEngine."""
    kind = getattr(sys.modules.get("deepspeed.runtime.engine"), "DeepSpeedEngine", None)
    return kind is not None and isinstance(module, kind)


def is_data_parallel(module: object) -> bool:
    """Returns whether this is a DDP, FSDP or DeepSpeed module, which compress() accepts."""
    kinds = (is_sharded, is_fsdp1, is_deepspeed)
    return isinstance(module, DistributedDataParallel) or any(is_it(module) for is_it in kinds)


def wrapped_in(model: Any) -> dict[str, Any]:
    """Returns the outermost DDP, FSDP and DeepSpeed modules inside `model`, by name.

    If `model` is one itself, the result is {"": model}. If it is no Module, the result is empty.
    """
    found: dict[str, Any] = {}
    for name, module in model.named_modules() if isinstance(model, torch.nn.Module) else ():
        is_inside = any(not one or name.startswith(f"{one}.") for one in found)
        if not is_inside and is_data_parallel(module):
            found[name] = module
    return found


def refuse_tensor_parallelism_alone(model: Any, is_known: bool = False) -> None:
    """Raises ValueError if `model` uses tensor parallelism. Call it only without data parallelism.

    The model counts as tensor-parallel if a parameter is a DTensor, or if `is_known` is true.
    """
    parameters = model.parameters() if isinstance(model, torch.nn.Module) else ()
    if is_known or any(hasattr(one, "full_tensor") for one in parameters):
        raise ValueError(
            f"{type(model).__name__} uses tensor parallelism alone, or DTensors in another way, "
            "and Tersum compresses only the exchange of DDP, FSDP and DeepSpeed: add fully_shard() "
            "on another dimension of the mesh, or train without Tersum"
        )


def unwrap_model(model: Any) -> Any:
    """Returns the DDP, FSDP or DeepSpeed module that has all parameters of `model`.

    torch.compile() and Fabric put a module of their own around it. If there is no such module, it
    returns `model` itself.
    """
    if isinstance(model, torch.nn.Module):
        for module in model.modules():
            if not is_data_parallel(module):
                continue
            if module is model or set(module.parameters()) == set(model.parameters()):
                return module
    return model
