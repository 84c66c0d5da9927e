"""Reads a model that DistributedDataParallel has wrapped."""

from __future__ import annotations

import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from ..base import Framework
from .private import layout_under_ddp

_trained: weakref.WeakKeyDictionary[Any, set[Tensor]] = weakref.WeakKeyDictionary()
_named: weakref.WeakKeyDictionary[Any, dict[Tensor, str]] = weakref.WeakKeyDictionary()


def trained_parameters(model: DistributedDataParallel) -> set[Tensor]:
    """Returns the parameters that required gradients at the first call for this model.

    Make that call when DDP is constructed, because programs may freeze parts of a model in turns.
    It also records the names for hidden_parameters().
    """
    if model not in _trained:
        _trained[model] = {one for one in model.module.parameters() if one.requires_grad}
        if any(layout_under_ddp(one) is not None for one in model.module.parameters()):
            _named[model] = {one: name for name, one in model.module.named_parameters()}
    return _trained[model]


def hidden_parameters(model: DistributedDataParallel) -> dict[Tensor, str]:
    """Maps all parameters of a tensor-parallel DDP model to their names. Otherwise returns {}.

    After its first forward pass, the module no longer lists those that DDP has made from DTensors.
    So this is a record from the first call of this function or of trained_parameters().
    """
    trained_parameters(model)
    return _named.get(model, {})


def reduced_parameters(model: DistributedDataParallel) -> dict[Tensor, bool]:
    """Maps each parameter whose gradient DDP averages to whether that gradient is sparse.

    Those that were frozen at the model's first trained_parameters() call are missing, even if DDP
    was constructed before they were frozen.
    """
    found: dict[Tensor, bool] = {}
    trained = trained_parameters(model)
    for prefix, module in model.module.named_modules():
        has_table = isinstance(module, (torch.nn.Embedding, torch.nn.EmbeddingBag))
        for name, parameter in module.named_parameters(recurse=False):
            if parameter in trained and f"{prefix}.{name}" not in model.parameters_to_ignore:
                found.setdefault(parameter, has_table and bool(module.sparse))
    if hidden := hidden_parameters(model):
        kept = [p for p, name in hidden.items() if name not in model.parameters_to_ignore]
        return {p: found.get(p, False) for p in kept if p in trained}
    return found


class Ddp(Framework):
    """Reads a DistributedDataParallel."""

    name, description, _label = "ddp", "a DistributedDataParallel", "DDP"
    is_replicated = True

    @staticmethod
    def wraps(model: Any, /) -> bool:
        return isinstance(model, DistributedDataParallel)

    @property
    def module(self) -> Any:
        return self.model.module

    def groups(self) -> list[dist.ProcessGroup]:
        return [self.model.process_group]

    def parameter_names(self) -> dict[Tensor, str]:
        return self.hidden_parameters() or super().parameter_names()

    def hidden_parameters(self) -> dict[Tensor, str]:
        return hidden_parameters(self.model)
