"""Notices the copies of its weights that a program keeps, such as those of its best step.

Their average needs the other ranks' weights of that step, which are gone when the copies are
written. A copy must still have this rank's own values, since the program may load it back.

So from state_dict() until the next step, its tensors have a subclass that notes their copies.
Shards cannot have one, so their copies are searched for when the next step begins.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from .... import _patches
from ..._gradients.forward import Hook, hookable_modules, weakly
from ..._replicas import is_spread
from .weights import Weights

_Tensors = weakref.WeakValueDictionary[int, Tensor]  # by id()

_all: weakref.WeakSet[Copies] = weakref.WeakSet()


def _passing_on(function: Callable[..., Any], copies: bool) -> Any:
    """Returns a method of Watched that calls `function` on a plain tensor, and notes the result."""

    def method(tensor: Tensor, *arguments: Any, **named: Any) -> Any:
        """Returns what the plain tensor gives."""
        tensor.__class__ = Tensor
        try:
            result = function(tensor, *arguments, **named)
        finally:
            owners = [one for one in _all if one.watches(tensor)]
            tensor.__class__ = Watched if owners else Tensor
        for owner in owners if type(result) is Tensor else ():
            owner.watch(result, copies or id(tensor) in owner.fresh)
        return result

    return method


def _deep_copy(tensor: Tensor, memo: dict[int, Any]) -> Tensor:
    """Returns copy.deepcopy() of a plain tensor."""
    return copy.deepcopy(tensor, memo)


class Watched(Tensor):
    """A weight in a state dict, or a copy of one. It computes and pickles as a plain tensor."""

    __torch_function__ = Parameter.__torch_function__  # which is turned off
    __reduce_ex__ = _passing_on(Tensor.__reduce_ex__, False)
    __repr__ = _passing_on(Tensor.__repr__, False)
    __deepcopy__ = _passing_on(_deep_copy, True)
    detach = _passing_on(Tensor.detach, False)
    clone = _passing_on(Tensor.clone, True)
    cpu = _passing_on(Tensor.cpu, True)
    to = _passing_on(Tensor.to, True)
    half = _passing_on(Tensor.half, True)
    bfloat16 = _passing_on(Tensor.bfloat16, True)
    float = _passing_on(Tensor.float, True)


class Copies:
    """Collects a program's copies of one model's weights, while the replicas differ."""

    def __init__(self, model: Module, weights: Weights) -> None:
        """Hooks the model's state_dict(), and patches deep copies of parameters while it lives."""
        self._weights = weights
        self.fresh, self._views = _Tensors(), _Tensors()  # made since the last step
        self.has_shown_shards = False  # in a state dict, since the last step
        for module in hookable_modules(model):
            if next(module.parameters(recurse=False), None) is not None:
                module.register_state_dict_post_hook(Hook(weakly(self._on_state_dict)))
        _patches.COPIED_PARAMETER.add_method(self._on_deep_copy)
        _all.add(self)

    def watches(self, tensor: Tensor) -> bool:
        """Returns whether a tensor was given to watch() since the last step."""
        return id(tensor) in self.fresh or id(tensor) in self._views

    def watch(self, tensor: Tensor, is_copy: bool) -> None:
        """Notes a plain tensor that has a weight's values, in its own memory if `is_copy`."""
        tensor.__class__ = Watched
        (self.fresh if is_copy else self._views)[id(tensor)] = tensor

    def _on_state_dict(self, module: Module, state: dict[str, Any], prefix: str, _: Any) -> None:
        """Watches what a module's state_dict() has for its own trained parameters."""
        if self._weights.are_equal or torch.compiler.is_compiling():
            return
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            if parameter.requires_grad and type(tensor := state.get(prefix + name)) is Tensor:
                self.watch(tensor, is_copy=False)
            self.has_shown_shards |= parameter.requires_grad and is_spread(parameter)

    def _on_deep_copy(self, original: Callable[..., Tensor], parameter: Tensor, memo: Any) -> Any:
        """Stands in for Parameter.__deepcopy__(), to notice a copy of the model itself."""
        result, weights = original(parameter, memo), self._weights
        if not weights.are_equal and any(parameter is one for one in weights.parameters):
            self.fresh[id(result)] = result
        return result

    def take(self) -> list[weakref.ref[Tensor]]:
        """Returns the living copies that were made since the last call, and makes all plain."""
        self.has_shown_shards = False
        if not (self.fresh or self._views):
            return []
        copies, views = list(self.fresh.values()), list(self._views.values())
        self.fresh.clear()
        self._views.clear()
        for tensor in copies + views:
            tensor.__class__ = Tensor if type(tensor) is Watched else type(tensor)
        return list(map(weakref.ref, copies))
