"""Detects weights that the program loads into the model while sync() is active."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch.nn import Module

from ..._tensors import digest_of
from .. import _replicas
from .._frameworks.fsdp2.private import ShardedUnit
from .._frameworks.fsdp2.sync import named_parameters, units_of
from .._gradients.forward import Hook, hookable_modules

_SAMPLE = 64  # This many elements are enough to tell different weights apart.


def _sample(parameter: torch.Tensor) -> torch.Tensor:
    """Returns a copy of about 64 evenly spaced elements of the parameter's local shard."""
    return _replicas.sample(parameter, _SAMPLE)


def has_sample(parameter: torch.Tensor, sample: torch.Tensor) -> bool:
    """Returns whether a parameter, or a copy of it, still has a sample that mark() has taken."""
    return _replicas.are_equal(sample, _sample(parameter))


class LoadWatcher:
    """Tracks which parameters load_state_dict() has changed, ignoring weights that were put back.

    A program may swap other weights in by hand, and restore the trained ones with
    load_state_dict(). To tell that from a real load, a sample of the weights is kept after each
    step.
    """

    def __init__(self, keep_alive: object) -> None:
        """Creates a watcher without hooks. It holds a reference to `keep_alive` until end()."""
        self._keep_alive = keep_alive  # as long as the model, whose hooks have this object
        self._units: list[ShardedUnit] = []
        self.samples: dict[torch.Tensor, torch.Tensor] = {}  # as training has left them
        # Before the first load: the digest, and whether the program had changed them by hand.
        self._before: dict[torch.Tensor, tuple[int, bool]] = {}
        self._hooks: weakref.WeakKeyDictionary[Module, Any] = weakref.WeakKeyDictionary()

    def watch(self, model: Module) -> None:
        """Registers a load_state_dict() pre-hook on each module with parameters, only once."""
        self._units = units_of(model)
        for module in hookable_modules(model):
            if module not in self._hooks and next(module.parameters(), None) is not None:
                self._hooks[module] = module.register_load_state_dict_pre_hook(Hook(self._on_load))

    def mark(self, parameters: Iterable[torch.Tensor]) -> None:
        """Keeps a few elements of each parameter, to recognize these trained weights later.

        It skips parameters that were loaded since clear(), and does not wait for a GPU.
        """
        self.samples.update((p, _sample(p)) for p in parameters if p not in self._before)

    def _is_as_trained(self, parameter: torch.Tensor) -> bool:
        """Returns whether mark() has taken a sample of the parameter, and it still matches."""
        known = self.samples.get(parameter)
        return known is not None and has_sample(parameter, known)

    def _on_load(self, module: Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        """Hashes the trainable parameters that load_state_dict() is about to overwrite.

        It also notes whether the program had changed them by hand since mark(). A parameter that is
        already recorded keeps its first record.
        """
        for name, parameter in named_parameters(module, self._units).items():
            if parameter.requires_grad and prefix + name in state and parameter not in self._before:
                was_swapped = not self._is_as_trained(parameter)
                self._before[parameter] = digest_of(parameter), was_swapped

    def changed(self) -> set[torch.Tensor]:
        """Returns the trainable parameters that load_state_dict() has changed since clear().

        It leaves out, and forgets, those that have their earlier or their trained values again.
        """
        self._before = {
            p: (digest, was_swapped)
            for p, (digest, was_swapped) in self._before.items()
            if digest != digest_of(p) and not (was_swapped and self._is_as_trained(p))
        }
        return set(self._before)

    def clear(self) -> None:
        """Forgets the recorded loads, and treats the loaded weights as the trained ones."""
        loaded, self._before = self._before, {}
        self.mark(loaded)

    def end(self) -> None:
        """Removes the hooks from the model, and drops the reference to `keep_alive`."""
        self._keep_alive = None
        for hook in self._hooks.values():
            hook.remove()
