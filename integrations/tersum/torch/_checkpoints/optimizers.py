"""Knows the program's optimizers.

It keeps no parameter alive. Nor does it refer to one weakly, because Module.to() may then fail.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from ... import _torch_private
from .._wrappers import parameters_of

# For all optimizers in order of creation, it tells which of their parameters were trainable then.
flags = WeakIdKeyDictionary()


def note(_: None, optimizer: Optimizer, /, *__: Any, **___: Any) -> None:
    """Records an optimizer, unless it is known, or only a wrapper of another."""
    if _torch_private.is_initialised(optimizer) and optimizer not in flags:
        flags[optimizer] = [one.requires_grad for one in parameters_of(optimizer)]


def note_among(objects: Iterable[Any]) -> list[Optimizer]:
    """Records the optimizers among `objects`, and returns them, in the same order on all ranks."""
    found = [one for one in objects if Optimizer in type(one).__mro__]
    found = list(filter(_torch_private.is_initialised, found))
    found.sort(key=lambda one: [p.shape for p in parameters_of(one)])
    for optimizer in found:
        note(None, optimizer)
    return found


def living() -> list[Optimizer]:
    """Returns all known optimizers in the order of their creation."""
    return list(flags.keys())


def optimizers_of(parameters: Iterable[torch.Tensor], optimizers: Iterable[Any]) -> list[Any]:
    """Returns the optimizers that update any of `parameters`, except those wrapped by another."""
    own = set(parameters)
    found = [one for one in optimizers if not own.isdisjoint(parameters_of(one))]
    inside = {id(value) for one in found for value in vars(one).values()}
    return [one for one in found if id(one) not in inside]
