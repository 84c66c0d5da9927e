"""Reads a DeepSpeed engine."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch import nn

from ..base import Framework
from .private import is_stage3


def is_deepspeed(module: object) -> bool:
    """Returns whether this is a DeepSpeedEngine."""
    kind = getattr(sys.modules.get("deepspeed.runtime.engine"), "DeepSpeedEngine", None)
    return kind is not None and isinstance(module, kind)


def _owners_of_parameters(module: nn.Module) -> int:
    """Returns how many modules in `module` have parameters of their own."""
    return sum(bool(list(inner.parameters(recurse=False))) for inner in module.modules())


def _first_layers(module: nn.Module) -> list[nn.Module]:
    """Returns the first layer of each stack of like layers that lies in no other such stack."""
    is_list = isinstance(module, (nn.ModuleList, nn.Sequential))
    children = list(module.children())
    if is_list and len(children) > 1 and len(set(map(type, children))) == 1:
        return children[:1]
    return [layer for child in children for layer in _first_layers(child)]


def _on_leaf_modules(network: nn.Module) -> list[str]:
    """Returns the line on leaf modules, if ZeRO 3 gathers the network's layers bit by bit."""
    leaves = sys.modules["deepspeed"].utils.get_z3_leaf_modules(network)
    classes = {
        type(layer).__name__
        for layer in _first_layers(network)
        if _owners_of_parameters(layer) > 1
        # The name of a plain container would also match modules that are no layers.
        and type(layer) not in (nn.Sequential, nn.ModuleList, nn.ModuleDict)
        and not any(layer in leaf.modules() for leaf in leaves)
    }
    if not classes:
        return []
    setting = f'"leaf_module": {json.dumps({"classes": sorted(classes)})}'
    line = f'ZeRO 3\'s hooks slow down short steps: add {setting} to "zero_optimization"'
    # The order of the parameters need not be that of the forward pass, so any frozen one counts.
    if all(parameter.requires_grad for parameter in network.parameters()):
        return [line]
    if hasattr(network, "enable_input_require_grads"):
        return [f"{line}, and call the model's enable_input_require_grads()"]
    return [f"{line}, and let the first layer's input require a gradient"]


class DeepSpeed(Framework):
    """Reads a DeepSpeedEngine, with any stage of ZeRO or with none."""

    name, description = "zero", "a DeepSpeedEngine"
    owns_step = True
    refused_options = "scaler", "clip", "check_every"
    wraps = staticmethod(is_deepspeed)

    @property
    def module(self) -> Any:
        return self.model.module

    @property
    def owner_of_weights(self) -> Any:
        return self.model.module

    def setup_groups(self) -> list[dist.ProcessGroup]:
        return [self.model.seq_data_parallel_group]

    def optimizers(self, given: Sequence[Any]) -> Sequence[Any]:
        return [self.model.basic_optimizer]

    def advice(self) -> list[str]:
        return _on_leaf_modules(self.module) if is_stage3(self.model) else []

    def label(self) -> str:
        return f"ZeRO {int(self.model.zero_optimization_stage())}"
