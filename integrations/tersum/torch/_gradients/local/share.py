"""Holds one rank's share of its host's gradient sums, in fp32."""

from __future__ import annotations

import ctypes
import os
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from .... import _devices
from ...._library import call

_CHUNK = 4 << 20  # So many elements of a pinned share are on the GPU at a time.


def _unpin(handle: ctypes.c_void_p, stream: Any, process: int) -> None:
    """Frees pinned memory once `stream` is done with it. A forked child leaves it alone."""
    if os.getpid() == process:
        stream.synchronize()
        call("share_destroy", handle)


class Share:
    """A vector of fp32 sums, which lies in host memory, in pinned memory or on the GPU.

    For gradients on a GPU, only the GPU reads and writes it, and no call blocks the host. The calls
    may come on different streams.
    """

    def __init__(self, elements: int, device: torch.device, place: str) -> None:
        """Allocates the vector. If there is no room, it raises PyTorch's or Tersum's error.

        device: That of the gradients.
        place: "host", "pinned" or "device", as for the copies of weights="delta".
        """
        self._device, self._streams = device, _devices.Streams()
        self._copying: Any = None  # the stream that moves a pinned share beside the backward pass
        self._being_read: list[Tensor] = []
        self._free: Any = None
        if place != "pinned" or elements == 0:
            self._values = torch.zeros(elements, dtype=torch.float32, device=device)
            self._streams.add_current(device)
            return
        handle, data = ctypes.c_void_p(), ctypes.c_void_p()
        with _devices.on_device(device):
            self._copying = torch.get_device_module(device).Stream()
            call("share_create", 4 * elements, ctypes.byref(handle), ctypes.byref(data))
        self._free = weakref.finalize(self, _unpin, handle, self._copying, os.getpid())
        self._free.atexit = False
        memory = (ctypes.c_float * elements).from_address(data.value or 0)
        self._values = torch.frombuffer(memory, dtype=torch.float32)

    def _chunks(self, at: int, values: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields each part of the share from `at` on, together with its part of `values`."""
        yield from zip(self._values[at : at + len(values)].split(_CHUNK), values.split(_CHUNK))

    def join(self) -> None:
        """Makes the current stream wait for earlier calls. It may then change what they read."""
        self._streams.add_current(self._device)
        self._streams.join()
        _devices.keep_for_current_stream(self._being_read)
        self._being_read = []

    def accumulate(self, terms: Sequence[tuple[int, Tensor, bool]]) -> None:
        """Adds vectors to the share. They must stay unchanged until the next call of any method.

        terms: Each has its position in the share, the vector, and whether the share has a sum there
            already. If not, the vector replaces what is there.
        """
        self.join()
        if self._copying is None:
            for at, values, has_sum in terms:
                kept = self._values[at : at + len(values)]
                (kept.add_ if has_sum else kept.copy_)(values)
            return
        self._copying.wait_stream(_devices.current_stream(self._device))
        self._being_read = [values for _, values, _ in terms]
        with torch.get_device_module(self._device).stream(self._copying):
            self._streams.add_current(self._device)
            for at, values, has_sum in terms:
                for kept, part in self._chunks(at, values):
                    if has_sum:
                        part = kept.to(self._device, non_blocking=True).add_(part)
                    kept.copy_(part.float(), non_blocking=True)

    def add_to(self, at: int, values: Tensor) -> None:
        """Adds the share from position `at` on to the vector `values`, on the current stream."""
        self.join()
        for kept, part in self._chunks(at, values):
            part.add_(kept.to(self._device, non_blocking=True))
        if self._copying is not None:  # so that it knows when the memory may be freed
            self._copying.wait_stream(_devices.current_stream(self._device))

    def close(self) -> None:
        """Frees the memory. No other call may follow."""
        self.join()
        del self._values
        if self._free is not None:
            self._free()
