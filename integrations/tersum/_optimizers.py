"""Keeps the one register of the program's optimizers.

It keeps no parameter alive. Nor does it refer to one weakly, because Module.to() may then fail.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from . import _patches, _torch_private

# For all optimizers in order of creation, it tells which of their parameters were trainable then.
flags = WeakIdKeyDictionary()
_wrappers = WeakIdKeyDictionary()  # Its keys were found without a call of Optimizer.__init__().


def parameters_of(optimizer: Any) -> list[torch.Tensor]:
    """Returns the parameters of all the optimizer's parameter groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def note(optimizer: Optimizer) -> None:
    """Records an optimizer, unless it is known, or only a wrapper of another."""
    if _torch_private.is_initialised(optimizer) and optimizer not in flags:
        flags[optimizer] = [one.requires_grad for one in parameters_of(optimizer)]


def follow() -> Callable[[], object]:
    """Records each new optimizer, until the returned function is called."""
    listener = _patches.uncompiled(lambda _, optimizer, /, *__, **___: note(optimizer))
    return _patches.NEW_OPTIMIZER.add(listener, only_looks=True)


def search(objects: Iterable[Any] | None = None) -> list[Optimizer]:
    """Records the optimizers among `objects`, and returns them, in the same order on all ranks.

    Without `objects` it passes over the whole heap. The result has no wrappers.
    """
    objects = gc.get_objects() if objects is None else objects
    found = [one for one in objects if Optimizer in type(one).__mro__]  # isinstance() asks proxies.
    _wrappers.update((one, None) for one in found if not _torch_private.is_initialised(one))
    found = list(filter(_torch_private.is_initialised, found))
    found.sort(key=lambda one: [p.shape for p in parameters_of(one)])
    for optimizer in found:
        note(optimizer)
    return found


def living(with_wrappers: bool = False) -> list[Optimizer]:
    """Returns all known optimizers in the order of their creation.

    with_wrappers: If True, the wrappers that search() has found follow them.
    """
    return [*flags, *(one for one in _wrappers if with_wrappers and one not in flags)]


def optimizers_of(parameters: Iterable[torch.Tensor], optimizers: Iterable[Any]) -> list[Any]:
    """Returns the optimizers that update any of `parameters`, except those wrapped by another."""
    own = set(parameters)
    found = [one for one in optimizers if not own.isdisjoint(parameters_of(one))]
    inside = {id(value) for one in found for value in vars(one).values()}
    return [one for one in found if id(one) not in inside]


def is_private(parameter: Any) -> bool:
    """Returns whether Opacus trains the parameter. Every DPOptimizer sets this attribute on it."""
    return hasattr(parameter, "summed_grad")
