"""Notices weights that the program loads."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch.nn import Module

from ..._torch_private import ShardedUnit
from .. import _replicas
from .._gradients.forward import Hook, hookable_modules
from .shards import named_parameters, units_of

_SAMPLE = 64  # elements: other weights differ in nearly all of them


def _sample(parameter: torch.Tensor) -> torch.Tensor:
    return _replicas.sample(parameter, _SAMPLE)


class Loads:
    """Which parameters load_state_dict() has changed. Weights that were put back do not count.

    A program may put other weights in by hand, and take them out with load_state_dict(). To tell
    that from a load, each step leaves a sample of the weights.
    """

    def __init__(self, keep_alive: object) -> None:
        self._keep_alive = keep_alive  # as long as the model, whose hooks have this object
        self._units: list[ShardedUnit] = []
        self._samples: dict[torch.Tensor, torch.Tensor] = {}  # as training has left them
        # Before the first load: the digest, and whether the program had changed them by hand.
        self._before: dict[torch.Tensor, tuple[int, bool]] = {}
        self._hooks: weakref.WeakKeyDictionary[Module, Any] = weakref.WeakKeyDictionary()

    def watch(self, model: Module) -> None:
        """Hooks the modules that are new."""
        self._units = units_of(model)
        for module in hookable_modules(model):
            if module not in self._hooks and next(module.parameters(), None) is not None:
                self._hooks[module] = module.register_load_state_dict_pre_hook(Hook(self._on_load))

    def mark(self, parameters: Iterable[torch.Tensor]) -> None:
        """Training has changed these. Does not wait for a GPU."""
        self._samples.update((p, _sample(p)) for p in parameters if p not in self._before)

    def _is_as_trained(self, parameter: torch.Tensor) -> bool:
        known = self._samples.get(parameter)
        return known is not None and _replicas.are_equal(known, _sample(parameter))

    def _on_load(self, module: Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        for name, parameter in named_parameters(module, self._units).items():
            if parameter.requires_grad and prefix + name in state and parameter not in self._before:
                was_swapped = not self._is_as_trained(parameter)
                self._before[parameter] = _replicas.digest(parameter), was_swapped

    def changed(self) -> set[torch.Tensor]:
        """Since clear(). Until the next step the program may still put them back."""
        self._before = {
            p: (digest, was_swapped)
            for p, (digest, was_swapped) in self._before.items()
            if digest != _replicas.digest(p) and not (was_swapped and self._is_as_trained(p))
        }
        return set(self._before)

    def clear(self) -> None:
        """Training goes on from the weights of now."""
        loaded, self._before = self._before, {}
        self.mark(loaded)

    def end(self) -> None:
        """Takes the hooks off."""
        self._keep_alive = None
        for hook in self._hooks.values():
            hook.remove()
