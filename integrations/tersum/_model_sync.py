"""ModelSync of the C interface, for front ends."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable, Mapping
from typing import Any

from ._arrays import Array
from ._library import InvalidArgument, SyncParameter, SyncStatistics, call


def takes(method: str) -> tuple[bool, bool]:
    """Whether the method takes parameters on a GPU, and whether it needs their gradients."""
    on_gpu, gradients = ctypes.c_int(), ctypes.c_int()
    call("sync_takes", method.encode(), ctypes.byref(on_gpu), ctypes.byref(gradients))
    return bool(on_gpu), bool(gradients)


class ModelSync:
    """Keeps arrays together. tersum/c_sync.h describes each call.

    arrays: the values and the gradient of each parameter, by name. They are kept alive.
    on_gpu: for arrays on a GPU, a context that makes it the current one, and gives their stream.
    create: "sync_create_elastic" takes an elastic job in place of the communicator.
    """

    _handle: Any = None

    def __init__(
        self,
        communicator: Any,
        arrays: Mapping[str, tuple[Array, Array | None]],
        method: str,
        on_gpu: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext,
        create: str = "sync_create",
    ) -> None:
        described = []
        for name, (values, gradient) in arrays.items():
            kinds = {(one.count, one.dtype, one.on_device) for one in (values, gradient or values)}
            if len(kinds) > 1:
                raise InvalidArgument(f"{name} and its gradient differ in size, type or memory")
            shape = (ctypes.c_size_t * len(values.shape))(*values.shape)
            memory = values.pointer, gradient and gradient.pointer, values.count, values.dtype
            described.append(SyncParameter(name.encode(), *memory, shape, len(shape)))
        self._arrays, self._on_gpu = dict(arrays), on_gpu
        handle, table = ctypes.c_void_p(), (SyncParameter * len(described))(*described)
        arguments = table, len(table), method.encode(), ctypes.byref(handle)
        with on_gpu():
            call(create, communicator.handle, *arguments)
        self._handle = handle

    def _work(self, name: str, *arguments: Any) -> None:
        """A call that may use the arrays."""
        with self._on_gpu() as stream:
            if stream is not None:
                call("sync_set_stream", self._handle, stream)
            call(name, self._handle, *arguments)

    def needs(self) -> tuple[bool, bool]:
        """Whether the next step looks at the gradients, and at the parameters."""
        gradients, parameters = ctypes.c_int(), ctypes.c_int()
        call("sync_needs", self._handle, ctypes.byref(gradients), ctypes.byref(parameters))
        return bool(gradients), bool(parameters)

    def before_update(self) -> None:
        """Averages the gradients, if the method says so."""
        self._work("sync_before_update")

    def after_update(self) -> None:
        """Counts a step, and makes a sync round if one is due."""
        self._work("sync_after_update")

    def average(self) -> None:
        """Gives all ranks the average of their parameters."""
        self._work("sync_average")

    def set_steps(self, steps: int) -> None:
        """Changes the steps between sync rounds, from the next one on."""
        if steps < 1:
            raise InvalidArgument(f"steps is {steps}: it must be at least 1")
        call("sync_set_steps", self._handle, steps)

    def save(self) -> bytearray:
        """What this rank needs beside its parameters."""
        size = ctypes.c_size_t()
        self._work("sync_save", None, 0, ctypes.byref(size))
        state = bytearray(size.value)
        buffer = (ctypes.c_char * size.value).from_buffer(state)
        self._work("sync_save", buffer, size, ctypes.byref(size))
        return state

    def load(self, state: Array) -> None:
        """Restores the bytes that save() gave."""
        self._work("sync_load", state.pointer, state.count)

    def statistics(self) -> dict[str, int]:
        """Counters: steps, meetings, sent_bytes, dense_bytes."""
        counters = SyncStatistics(size=ctypes.sizeof(SyncStatistics))
        call("sync_get_statistics", self._handle, ctypes.byref(counters))
        return {field[0]: getattr(counters, field[0]) for field in counters._fields_[1:]}

    def close(self) -> None:
        """Frees it. What is in flight ends on all ranks."""
        handle, self._handle = self._handle, None
        if handle:
            call("sync_destroy", handle)

    def __del__(self) -> None:
        self.close()
