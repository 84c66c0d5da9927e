"""The devices that tensors may be on, and their streams."""

from __future__ import annotations

import contextlib
from typing import Any

import torch

_GPUS = ("cuda", "simgpu")  # the second is the simulated GPU of Tersum's tests
_IS_GENERIC = hasattr(torch.Stream, "native_handle")  # older releases tell it for CUDA alone


def is_gpu(device: torch.device) -> bool:
    """Whether the library can work there."""
    return device.type in _GPUS


def check_device(tensor: torch.Tensor) -> None:
    """ValueError unless the tensor is on the CPU or a GPU."""
    if not tensor.is_cpu and not is_gpu(tensor.device):
        raise ValueError(
            f'a tensor is on the device "{tensor.device.type}": Tersum takes tensors on the CPU '
            "and on CUDA GPUs"
        )


def current_stream(device: torch.device) -> Any:
    """This thread's stream on `device`; None for the CPU."""
    if device.type == "cpu":
        return None
    return (torch.accelerator if _IS_GENERIC else torch.cuda).current_stream(device)


def handle_of(stream: Any) -> int | None:
    """The stream as the library takes it."""
    if stream is None:
        return None
    return int(stream.native_handle if _IS_GENERIC else stream.cuda_stream)


def release_cached_memory(device: torch.device) -> None:
    """The library takes its memory from CUDA, which does not see what PyTorch keeps unused."""
    if device.type != "cpu" and hasattr(torch.get_device_module(device), "empty_cache"):
        torch.get_device_module(device).empty_cache()


def on_device(device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """A context in which `device` is the current one."""
    if device.type == "cpu":
        return contextlib.nullcontext()
    if _IS_GENERIC:
        return torch.accelerator.device_index(device.index)
    return torch.cuda.device(device)
