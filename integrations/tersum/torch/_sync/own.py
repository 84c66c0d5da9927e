"""Saves and restores each rank's own weights and optimizer state under sync().

These differ between ranks, but frameworks save only those of one rank.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from ..._names import renamed
from .._frameworks import reshard
from .._wrappers import parameters_of


def _local(tensor: Any) -> Any:
    """Returns the local shard of a DTensor, and any other tensor as it is."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _copy(value: Any) -> Any:
    """Returns a CPU copy of a tensor or its local shard, and any other value as it is."""
    return _local(value).detach().to("cpu", copy=True) if isinstance(value, Tensor) else value


def _mutable_tensors(model: Module, frozen: Container[Tensor]) -> dict[str, Tensor]:
    """Returns the trainable parameters and persistent buffers by name, after resharding FSDP2.

    frozen: Parameters that are included even if they are frozen.
    """
    reshard(model)
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad or p in frozen}
    stored = model.state_dict(keep_vars=True)
    return {**trained, **{name: b for name, b in model.named_buffers() if name in stored}}


def save(
    model: Module, optimizers: Sequence[Optimizer], synchronized: Iterable[Tensor] = ()
) -> dict[str, Any]:
    """Returns CPU copies of this rank's trainable parameters, buffers and optimizer state.

    It copies only the local shard of a DTensor, and only persistent buffers. FSDP2 modules are
    resharded first.

    synchronized: Parameters that may differ between the ranks, even if they have been frozen.
    """
    tensors = _mutable_tensors(model, set(synchronized))
    return {
        "weights": {name: _copy(tensor) for name, tensor in tensors.items()},
        "optimizers": list(map(save_optimizer, optimizers)),
    }


def save_optimizer(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Returns a CPU copy of this rank's optimizer state for each of the optimizer's parameters."""
    states = (optimizer.state.get(parameter, {}) for parameter in parameters_of(optimizer))
    return [{key: _copy(value) for key, value in state.items()} for state in states]


@torch.no_grad()
def load(model: Module, optimizers: Sequence[Optimizer], state: dict[str, Any]) -> None:
    """Copies `state`, a result of save(), into this rank's parameters, buffers and optimizers.

    Call it after the framework has loaded its own checkpoint. Weights that `state` lacks keep their
    values. Optimizers are matched by position, and their state for each parameter is replaced.
    """
    # A parameter that was trained when the state was saved may be frozen now.
    reshard(model)
    tensors = _mutable_tensors(model, set(model.parameters()))
    for name, weights in renamed(state["weights"], tensors).items():
        if name in tensors:
            _local(tensors[name]).copy_(weights)
    for optimizer, saved in zip(optimizers, state["optimizers"]):
        load_optimizer(optimizer, saved)


@torch.no_grad()
def load_optimizer(optimizer: Optimizer, saved: list[dict[str, Any]]) -> None:
    """Replaces the optimizer's state for each parameter by a result of save_optimizer()."""
    for parameter, own in zip(parameters_of(optimizer), saved):
        loaded, shard = optimizer.state.pop(parameter, {}), _local(parameter)
        for key, value in own.items():
            if isinstance(value, Tensor):
                if key not in loaded and shard is not parameter and value.shape == shard.shape:
                    loaded[key] = torch.empty_like(parameter, dtype=value.dtype)
                if isinstance(loaded.get(key), Tensor):
                    _local(loaded[key]).copy_(value)
                    value = loaded[key]
                else:
                    value = value.to(parameter.device if value.dim() else "cpu", copy=True)
            optimizer.state[parameter][key] = value
