"""Names the settings of a job that slow it down, and that only its user can change."""

from __future__ import annotations

import json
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
        harm = f"{_QUEUES}=1 makes Tersum's kernels queue behind the model's"
        lines.append(f"{harm}: unset it if the job is only data-parallel")
    return lines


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
    line = f'ZeRO 3\'s own hooks slow short steps: add {setting} to "zero_optimization"'
    # The order of the parameters need not be that of the forward pass, so any frozen one counts.
    if all(parameter.requires_grad for parameter in network.parameters()):
        return [line]
    if hasattr(network, "enable_input_require_grads"):
        return [f"{line}, and call the model's enable_input_require_grads()"]
    return [f"{line}, and let the first layer's input require a gradient"]
