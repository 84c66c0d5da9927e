"""What sync() must notice in the program around it: loaded weights, and DDP."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from ..._torch_private import ShardedUnit
from .. import _replicas
from .._gradients.forward import Hook, hookable_modules
from .shards import named_parameters, units_of

_log = logging.getLogger("tersum.torch")


class Loads:
    """Which parameters load_state_dict() has changed. Weights that were put back do not count."""

    def __init__(self, keep_alive: object) -> None:
        self._keep_alive = keep_alive  # as long as the model, whose hooks have this object
        self._units: list[ShardedUnit] = []
        self._before: dict[torch.Tensor, int] = {}
        self._hooks: weakref.WeakKeyDictionary[Module, Any] = weakref.WeakKeyDictionary()

    def watch(self, model: Module) -> None:
        """Hooks the modules that are new."""
        self._units = units_of(model)
        for module in hookable_modules(model):
            if module not in self._hooks and next(module.parameters(), None) is not None:
                self._hooks[module] = module.register_load_state_dict_pre_hook(Hook(self._on_load))

    def _on_load(self, module: Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        for name, parameter in named_parameters(module, self._units).items():
            if parameter.requires_grad and prefix + name in state and parameter not in self._before:
                self._before[parameter] = _replicas.digest(parameter)

    def take(self) -> set[torch.Tensor]:
        """Those that have changed since the last call."""
        before, self._before = self._before, {}
        return {p for p, digest in before.items() if digest != _replicas.digest(p)}

    def end(self) -> None:
        """Takes the hooks off."""
        for hook in self._hooks.values():
            hook.remove()


class Ddps:
    """DDP around the model would all-reduce in every step what sync() is meant to save."""

    def __init__(self, model: Module, group: dist.ProcessGroup) -> None:
        self._model, self._ranks = model, set(dist.get_process_group_ranks(group))
        self._has_looked_again = False
        self._found: list[Callable[[], Any]] = []
        for ddp in self._look():
            if ddp.static_graph:
                raise ValueError(
                    "sync() takes the place of DistributedDataParallel, whose exchange cannot be "
                    "turned off with static_graph=True: leave that option or the wrapper out"
                )
            if ddp.require_backward_grad_sync:
                _log.warning("sync() turns the gradient exchange of DistributedDataParallel off")
            ddp.require_backward_grad_sync = ddp.require_forward_param_sync = False

    def _look(self) -> list[Any]:
        """DDP among other ranks, as those of one host, adds to sync() between the hosts."""
        found = [
            ddp
            for ddp in _replicas.wrappers_around(self._model, DistributedDataParallel)
            if len(self._ranks.intersection(dist.get_process_group_ranks(ddp.process_group))) > 1
        ]
        self._found = [weakref.ref(ddp) for ddp in found]
        return found

    def have_taken_over(self) -> bool:
        """Whether the program has gone on to train the model with DDP."""
        return any(ddp.require_backward_grad_sync for ddp in self._look())

    def check(self) -> None:
        """Before each step. A framework may wrap the model after sync()."""
        if not self._has_looked_again:
            self._look()
            self._has_looked_again = True
        if any(getattr(ddp(), "require_backward_grad_sync", False) for ddp in self._found):
            raise ValueError(
                "DistributedDataParallel exchanges this model's gradients in every step, so sync() "
                "would save nothing: call sync() after the model is wrapped, or leave DDP out"
            )
