"""Describes and copies the arrays of XLA's callbacks, in host memory and on GPUs."""

from __future__ import annotations

import ctypes
import functools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._arrays import Array, view
from .._library import DTYPES, Error, call, destructor


def memory(array: NDArray[Any]) -> Array:
    """Returns the address, size and dtype of a contiguous NumPy array for Tersum's C interface.

    It makes no copy, and also works for bfloat16, of which NumPy exports no buffer.
    """
    return Array(array.ctypes.data, array.size, DTYPES[array.dtype.name], False, array, array.shape)


class _Memory:
    """Owns memory of the library, on the current GPU or in the host."""

    def __init__(self, size: int, on_device: bool) -> None:
        data, handle = ctypes.c_void_p(), ctypes.c_void_p()
        call("memory_create", size, on_device, ctypes.byref(data), ctypes.byref(handle))
        self._handle, self.pointer = handle, data.value or 0

    __del__ = destructor("memory_destroy")


@functools.cache
def can_use_gpus() -> bool:
    """Returns whether the library was built with CUDA, and finds a GPU."""
    try:
        _Memory(0, on_device=True)
    except Error:
        return False
    return True


class Buffer:
    """An array in host memory, or on a GPU, where its values are computed in `stream`.

    One that XLA has lent is valid only until the callback returns. Not even a later call that takes
    the same array keeps it alive, because XLA frees a program's memory when any part of it fails.
    """

    def __init__(self, array: Array, dtype: Any, stream: int | None = None) -> None:
        self.array, self.dtype, self.stream = array, np.dtype(dtype), stream
        self.shape: tuple[int, ...] = tuple(array.shape)
        self.nbytes: int = array.count * self.dtype.itemsize

    @classmethod
    def of(cls, values: NDArray[Any]) -> Buffer:
        """Returns a view of a contiguous NumPy array."""
        return cls(memory(values), values.dtype)

    @classmethod
    def lent(cls, buffer: Any, stream: int | None) -> Buffer:
        """Returns a view of an argument or a result of XLA's call."""
        return cls(view(buffer, "an array of JAX"), buffer.dtype, stream)

    @classmethod
    def empty_like(cls, other: Buffer, on_device: bool | None = None) -> Buffer:
        """Returns a buffer with memory of its own, by default where `other` lies."""
        on_device = other.array.on_device if on_device is None else on_device
        owner = _Memory(other.nbytes, on_device)
        array = other.array._replace(pointer=owner.pointer, on_device=on_device, owner=owner)
        return cls(array, other.dtype, other.stream if on_device else None)

    def write(self, values: Buffer | NDArray[Any]) -> None:
        """Overwrites this buffer by `values`. Only a copy inside a GPU may end after the call."""
        if not isinstance(values, Buffer):
            whole = np.broadcast_to(values, self.shape)
            values = Buffer.of(np.asarray(whole, self.dtype, order="C"))
        assert values.nbytes == self.nbytes
        stream = values.stream or self.stream
        waits = not (self.array.on_device and values.array.on_device)
        call("memory_copy", self.array.pointer, values.array.pointer, self.nbytes, stream, waits)
        self.stream = stream if self.array.on_device else None

    def head(self, size: int) -> NDArray[np.uint8]:
        """Returns up to `size` of its first bytes: a view of host memory, or a copy from a GPU."""
        size = min(size, self.nbytes)
        if self.array.on_device or not size:
            found = np.empty(size, np.uint8)
            call("memory_copy", found.ctypes.data, self.array.pointer, size, self.stream, True)
            return found
        raw: Any = (ctypes.c_char * size).from_address(self.array.pointer)
        raw.owner = self.array.owner
        return np.frombuffer(raw, np.uint8)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        """Returns its values: a view of host memory, or a copy from a GPU."""
        values: NDArray[Any] = self.head(self.nbytes).view(self.dtype).reshape(self.shape)
        return values.astype(dtype or self.dtype, copy=bool(copy))
