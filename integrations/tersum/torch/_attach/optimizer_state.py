"""Knows the program's optimizers, what they train, and what state they are still to make.

It keeps no parameter alive. Nor does it refer to one weakly, because Module.to() may then fail.
"""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from ... import _torch_private
from ..._tensors import trainable
from .._gradients.tap import all_parameters
from .._wrappers import parameters_of, unwrap_optimizer

# For all optimizers in order of creation, it tells which of their parameters were trainable then.
_flags = WeakIdKeyDictionary()


def note(_: None, optimizer: Optimizer, /, *__: Any, **___: Any) -> None:
    """Records an optimizer, unless it is known, or only a wrapper of another."""
    if _torch_private.is_initialised(optimizer) and optimizer not in _flags:
        _flags[optimizer] = [one.requires_grad for one in parameters_of(optimizer)]


def living() -> list[Optimizer]:
    """Returns all known optimizers in the order of their creation."""
    return list(_flags.keys())


def optimizers_of(parameters: Iterable[torch.Tensor], optimizers: Iterable[Any]) -> list[Any]:
    """Returns the optimizers that update any of `parameters`, except those wrapped by another."""
    own = set(parameters)
    found = [one for one in optimizers if not own.isdisjoint(parameters_of(one))]
    inside = {id(value) for one in found for value in vars(one).values()}
    return [one for one in found if id(one) not in inside]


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
    flags = _flags.get(optimizer, [])
    return [one for flag, one in zip(flags, parameters_of(optimizer) if flags else ()) if flag]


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
