"""Knows what the program's optimizers train, and what state they are still to make."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from ..._optimizers import flags, living, note, optimizers_of
from ..._tensors import trainable
from .._frameworks import all_parameters
from .._wrappers import parameters_of, unwrap_optimizer

__all__ = ["living", "note", "optimizers_of"]


def of_model(model: Any, is_any_decisive: bool = False) -> list[Any]:
    """Returns the optimizers that update the model, without those that the program has dropped.

    is_any_decisive: If False, the only one may be a dropped one, which spares a collection.
    """
    if len(optimizers_of(all_parameters(model), living())) > (0 if is_any_decisive else 1):
        gc.collect()  # so that all ranks see the same ones
    return optimizers_of(all_parameters(model), living())


def trained_by(optimizer: Any) -> list[torch.Tensor]:
    """Returns those parameters of an optimizer that were trainable when it was created."""
    with contextlib.suppress(ValueError):
        optimizer = unwrap_optimizer(optimizer)
    own = flags.get(optimizer, [])
    return [one for flag, one in zip(own, parameters_of(optimizer) if own else ()) if flag]


def thawed(optimizers: Iterable[Any], more: Iterable[torch.Tensor] = ()) -> contextlib.ExitStack:
    """Returns a context that unfreezes the parameters of each optimizer that has only frozen ones.

    A GAN freezes one network while it trains the other, and PEFT its adapters for a reference pass.

    more: Further parameters to unfreeze.
    """
    parameters = list(more)
    for own in map(trained_by, optimizers):
        if not any(one.requires_grad for one in own):
            parameters += own
    stack = contextlib.ExitStack()
    for parameter in parameters:
        stack.enter_context(trainable(parameter))
    return stack


def stateless_elements_on_cpu(model: Any, hidden: Iterable[torch.Tensor] = ()) -> int:
    """Returns for how many of this rank's elements an optimizer is still to make a CPU state.

    It counts the trained parameters of `model` and of all optimizers, and the `hidden` ones that a
    framework shows to its optimizer only in a step.
    """
    trained = {one for one in all_parameters(model) if one.requires_grad}.union(hidden)
    for optimizer in living():
        trained.update(trained_by(optimizer))
        trained.update(one for one in parameters_of(optimizer) if one.requires_grad)
    states = [pair for its in living() for pair in its.state.items()]
    trained.difference_update(one for one, state in states if isinstance(state, Mapping) and state)
    shards = [one.to_local() if hasattr(one, "to_local") else one for one in trained]
    return sum(one.numel() for one in shards if one.is_cpu)
