"""Recognizes and unwraps the wrappers that frameworks put around optimizers."""

from __future__ import annotations

import weakref
from typing import Any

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
