"""Helpers for the devices that Tersum supports, and for their streams.

Autograd runs each hook on the stream of its layer. So code that takes a tensor in one call and uses
it in a later one may be on another stream by then. It must wait for the first stream (see Streams),
and call keep_for_current_stream() before it drops the tensor.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from . import _patches

_GPUS = ("cuda", "simgpu")  # the second is the simulated GPU of Tersum's tests
# Older PyTorch releases expose a stream's native handle only for CUDA.
_IS_GENERIC = hasattr(torch.Stream, "native_handle")


def is_gpu(device: torch.device) -> bool:
    """Returns whether `device` is a CUDA GPU, or the simulated GPU of Tersum's tests."""
    return device.type in _GPUS


def check_device(tensor: torch.Tensor) -> None:
    """Raises ValueError unless the tensor is on the CPU or on a supported GPU."""
    if not tensor.is_cpu and not is_gpu(tensor.device):
        raise ValueError(
            f'a tensor is on the device "{tensor.device.type}": Tersum takes tensors on the CPU '
            "and on CUDA GPUs"
        )


def current_stream(device: torch.device) -> Any:
    """Returns this thread's current stream on `device`, or None for the CPU."""
    if device.type == "cpu":
        return None
    return (torch.accelerator if _IS_GENERIC else torch.cuda).current_stream(device)


def is_capturing() -> bool:
    """Returns whether this thread's current stream is being captured into a CUDA graph."""
    modules: list[Any] = [getattr(torch, kind) for kind in _GPUS if hasattr(torch, kind)]
    return any(one.is_initialized() and one.is_current_stream_capturing() for one in modules)


def after_capture(action: Callable[[], object]) -> None:
    """Calls action() now, or when the capture of a CUDA graph that is running has ended.

    A capture fails if any thread frees memory of the GPU, or waits for the GPU.
    """
    if not is_capturing():
        action()
        return

    def once(*_: Any, **__: Any) -> None:
        """Stops listening, and calls the action."""
        while undo:
            undo.pop()()
        action()

    undo = [patch.add(once) for patch in _patches.CAPTURE_END if patch.exists]


def handle_of(stream: Any) -> int | None:
    """Returns the stream's native handle for the C interface, or None if `stream` is None."""
    if stream is None:
        return None
    return int(stream.native_handle if _IS_GENERIC else stream.cuda_stream)


def keep_for_current_stream(tensors: Iterable[torch.Tensor]) -> None:
    """Keeps the memory of these tensors from being reused while the current stream may use it.

    PyTorch hands freed memory to the next tensor of the stream that has allocated it. After this
    call it first lets the current stream finish what was queued before the tensor was freed. That
    delays nothing if the two streams are the same. CPU tensors are ignored.
    """
    for tensor in tensors:
        if not tensor.is_cpu:
            tensor.record_stream(current_stream(tensor.device))


def wait_for(streams: Iterable[Any]) -> None:
    """Makes the current stream of each stream's GPU wait for the work that is queued on it so far.

    It does not block the CPU.
    """
    for stream in streams:
        if stream != (current := current_stream(stream.device)):
            current.wait_stream(stream)


@contextlib.contextmanager
def on_stream(stream: Any) -> Iterator[None]:
    """Returns a context whose work is queued on `stream`, in order with that of the current stream.

    For None, it does nothing.
    """
    if stream is None or stream == (outer := current_stream(stream.device)):
        yield
        return
    stream.wait_stream(outer)
    try:
        with torch.get_device_module(stream.device).stream(stream):
            yield
    finally:
        outer.wait_stream(stream)


class Streams:
    """Collects the streams on which work was queued, so that later work can be ordered after it."""

    def __init__(self) -> None:
        self._streams: set[Any] = set()

    def add_current(self, device: torch.device) -> None:
        """Notes the current stream of `device`. For the CPU it does nothing."""
        if device.type != "cpu":
            self._streams.add(current_stream(device))

    def join(self) -> None:
        """Makes the current stream wait for the noted ones, and then notes it in their place.

        So what it queues next comes after their work, and before that of the next join()'s stream.
        It does not block the CPU, and queues nothing in a program with one stream.
        """
        streams = list(self._streams)
        wait_for(streams)
        self._streams = {current_stream(stream.device) for stream in streams}


def release_cached_memory(device: torch.device) -> None:
    """Empties PyTorch's cache of GPU memory, so that Tersum's library can allocate that memory.

    For the CPU it does nothing.
    """
    if device.type != "cpu" and hasattr(torch.get_device_module(device), "empty_cache"):
        torch.get_device_module(device).empty_cache()


def choose_for_new_thread(device: torch.device) -> None:
    """Makes `device` current for good. For the CPU it does nothing.

    A new thread begins on GPU 0. on_device() would return there, which may make a context on it.
    """
    if device.type != "cpu" and device.index is not None:
        torch.accelerator.set_device_index(device.index)


def on_device(device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """Returns a context manager that makes `device` current. For the CPU it does nothing."""
    if device.type == "cpu":
        return contextlib.nullcontext()
    if _IS_GENERIC:
        return torch.accelerator.device_index(device.index)
    return torch.cuda.device(device)
