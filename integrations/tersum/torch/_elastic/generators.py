"""Saves and restores the random number generators of a rank of an elastic job."""

from __future__ import annotations

import random
import sys
from typing import Any

import torch


def _of_gpus(model: torch.nn.Module) -> list[tuple[Any, torch.device]]:
    """Returns (device module, device), such as (torch.cuda, cuda:0), for each GPU of the model.

    It leaves out devices whose module has no get_rng_state().
    """
    devices = sorted({one.device for one in model.parameters() if not one.is_cpu}, key=str)
    modules = [(torch.get_device_module(device), device) for device in devices]
    return [(module, device) for module, device in modules if hasattr(module, "get_rng_state")]


def save(model: torch.nn.Module) -> dict[str, Any]:
    """Returns the random number states of Python, NumPy, PyTorch's CPU and the model's GPUs."""
    numpy = sys.modules.get("numpy")
    return {
        "python": random.getstate(),
        "numpy": numpy and numpy.random.get_state(),
        "cpu": torch.get_rng_state(),
        "gpus": [module.get_rng_state(device) for module, device in _of_gpus(model)],
    }


def load(model: torch.nn.Module, saved: dict[str, Any]) -> None:
    """Restores the random number states that save() returned."""
    random.setstate(saved["python"])
    if saved["numpy"] and (numpy := sys.modules.get("numpy")):
        numpy.random.set_state(saved["numpy"])
    torch.set_rng_state(saved["cpu"])
    for (module, device), state in zip(_of_gpus(model), saved["gpus"]):
        module.set_rng_state(state, device)
