"""Has one folder for each framework, and picks the framework of a model.

Code outside these folders never asks which framework a model has. It calls framework_of(), and
uses the members of Framework.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from .base import Framework
from .ddp.model import Ddp
from .fsdp1.model import Fsdp1
from .fsdp2.model import Fsdp2
from .zero.model import DeepSpeed

FRAMEWORKS: tuple[type[Framework], ...] = (Ddp, Fsdp1, Fsdp2, DeepSpeed)


def framework_of(model: Any) -> Framework:
    """Returns the reader of a model. It keeps the model alive, so do not store it."""
    for framework in FRAMEWORKS:
        if framework.wraps(model):
            return framework(model)
    return Framework(model)


def is_data_parallel(module: object) -> bool:
    """Returns whether this is a DDP, FSDP or DeepSpeed module, which compress() accepts."""
    return bool(framework_of(module).name)


def all_parameters(model: Any) -> list[Tensor]:
    """Returns the parameters of any model, as its optimizers have them.

    That includes those that tensor-parallel DDP no longer lists, and those in whose place
    fully_shard() shows unsharded ones at the moment.
    """
    if (framework := framework_of(model)).is_replicated:
        return list(framework.hidden_parameters() or model.parameters())
    sharded: dict[Tensor, Tensor] = {}
    for module in model.modules():
        sharded.update(framework_of(module).sharded_parameters())
    return [sharded.get(param, param) for param in model.parameters()]


def reshard(model: torch.nn.Module) -> None:
    """Frees the gathered weights of fully_shard(), so that the modules show their shards again."""
    for module in model.modules():
        framework_of(module).reshard()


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
