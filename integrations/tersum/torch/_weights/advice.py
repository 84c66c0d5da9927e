"""Names the settings of a job that slow it down, and that only its user can change."""

from __future__ import annotations

import os
import sys
from typing import Any

from torch import nn

from .._deepspeed import is_stage3
from .._wrappers import is_deepspeed

_QUEUES = "CUDA_DEVICE_MAX_CONNECTIONS"


def lines_for(model: Any, on_gpus: bool) -> list[str]:
    """Returns a line for each such setting of a trained model that Tersum takes over."""
    lines = []
    if is_deepspeed(model) and is_stage3(model):
        lines += _on_leaf_modules(model.module)
    if on_gpus and os.environ.get(_QUEUES, "").strip() == "1":
        lines.append(f"{_QUEUES}=1 makes Tersum's kernels queue behind the model's: unset it")
    return lines


def _owners_of_parameters(module: nn.Module) -> int:
    """Returns how many modules in `module` have parameters of their own."""
    return sum(bool(list(inner.parameters(recurse=False))) for inner in module.modules())


def _layers_of(network: nn.Module) -> list[nn.Module]:
    """Returns the stack of like layers with the most modules that have parameters, or []."""
    stacks = [
        list(module)
        for module in network.modules()
        if isinstance(module, (nn.ModuleList, nn.Sequential))
        and len(module) > 1
        and len(set(map(type, module))) == 1
    ]
    return max(stacks, key=lambda stack: sum(map(_owners_of_parameters, stack)), default=[])


def _on_leaf_modules(network: nn.Module) -> list[str]:
    """Returns the line on leaf modules, if ZeRO 3 gathers the network's layers bit by bit."""
    layers = _layers_of(network)
    if not layers or _owners_of_parameters(layers[0]) < 2:
        return []
    # The name of a plain container would also match modules that are no layers.
    if type(layers[0]) in (nn.Sequential, nn.ModuleList, nn.ModuleDict):
        return []
    leaves = sys.modules["deepspeed"].utils.get_z3_leaf_modules(network)
    if any(layers[0] in leaf.modules() for leaf in leaves):
        return []
    setting = f'"leaf_module": {{"classes": ["{type(layers[0]).__name__}"]}}'
    line = f'ZeRO 3\'s own hooks slow short steps: add {setting} to "zero_optimization"'
    if next(network.parameters()).requires_grad:
        return [line]
    if hasattr(network, "enable_input_require_grads"):
        return [f"{line}, and call the model's enable_input_require_grads()"]
    return [f"{line}, and let the first layer's input require a gradient"]
