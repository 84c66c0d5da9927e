"""Binds the C interface's ModelSync (local SGD, DiLoCo, gossip) for the framework front ends."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable, Mapping
from typing import Any

from ._arrays import Array
from ._library import InvalidArgument, SyncParameter, SyncStatistics, call, destructor


def takes(method: str) -> tuple[bool, bool]:
    """Returns (accepts parameters on a GPU, averages gradients in some steps) for a sync method.

    `method` is a spec such as "diloco:steps=100". Raises InvalidArgument if it is invalid.
    """
    on_gpu, gradients = ctypes.c_int(), ctypes.c_int()
    call("sync_takes", method.encode(), ctypes.byref(on_gpu), ctypes.byref(gradients))
    return bool(on_gpu), bool(gradients)


class ModelSync:
    """Synchronizes the ranks' replicas of a model by a method such as local SGD, DiLoCo or gossip.

    All ranks make the same calls. tersum/c_sync.h describes each of them.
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
        """Blocks until all ranks have called it, and sets their parameters to those of rank 0.

        arrays: the values and the gradient of each parameter, by name. They are kept alive, and
            later calls change them in place. A gradient may be None if the method averages none.
        method: the spec of the method, such as "diloco:steps=100".
        on_gpu: for arrays on a GPU, returns a context manager that makes that GPU the current one
            and yields the native handle of their stream.
        create: the C function to call. "sync_create_elastic" takes an ElasticJob in place of the
            communicator, and leaves waiting for other ranks to that job's steps.

        Raises InvalidArgument if a parameter and its gradient differ in size, dtype or device.
        """
        described = []
        for name, (values, gradient) in arrays.items():
            kinds = {(one.count, one.dtype, one.on_device) for one in (values, gradient or values)}
            if len(kinds) > 1:
                raise InvalidArgument(f"{name} and its gradient differ in size, dtype or device")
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
        """Calls tersum_`name`(handle, *arguments), on the arrays' GPU and stream, if any."""
        with self._on_gpu() as stream:
            if stream is not None:
                call("sync_set_stream", self._handle, stream)
            call(name, self._handle, *arguments)

    def needs(self) -> tuple[bool, bool]:
        """Returns two flags, for callers that must copy values into the arrays first.

        They say whether the next before_update() reads the gradients, and whether the next
        after_update() reads the parameters.
        """
        gradients, parameters = ctypes.c_int(), ctypes.c_int()
        call("sync_needs", self._handle, ctypes.byref(gradients), ctypes.byref(parameters))
        return bool(gradients), bool(parameters)

    def before_update(self) -> None:
        """Averages the gradients over all ranks in place, if the method does so in this step.

        Call it on all ranks before the optimizer step. If it averages, it blocks until that is
        done.
        """
        self._work("sync_before_update")

    def after_update(self) -> None:
        """Counts an optimizer step, and synchronizes the parameters with other ranks if due.

        Call it on all ranks after the optimizer step. It may block and change the parameters.
        """
        self._work("sync_after_update")

    def average(self) -> None:
        """Completes what is in flight, and replaces the parameters on all ranks by their average.

        It is collective and blocks. Training can go on afterwards.
        """
        self._work("sync_average")

    def set_steps(self, steps: int) -> None:
        """Sets the number of optimizer steps between the synchronizations that are still to come.

        Call it on all ranks in the same step. Raises InvalidArgument if `steps` is below 1, or does
        not suit the method's other settings.
        """
        if steps < 1:
            raise InvalidArgument(f"steps is {steps}: it must be at least 1")
        call("sync_set_steps", self._handle, steps)

    def save(self) -> bytearray:
        """Returns the bytes that this rank needs, besides its parameters, to resume.

        Call it between steps. Raises tersum.Error for the methods "adpsgd", "ssp" and "asp".
        """
        size = ctypes.c_size_t()
        self._work("sync_save", None, 0, ctypes.byref(size))
        state = bytearray(size.value)
        buffer = (ctypes.c_char * size.value).from_buffer(state)
        self._work("sync_save", buffer, size, ctypes.byref(size))
        return state

    def load(self, state: Array) -> None:
        """Restores this rank's state from an Array over the bytes that its save() returned.

        It is collective. The parameters must already be as they were at save(). If the ranks have
        saved in different steps, all go on from the highest, and the parameters may change. Raises
        InvalidArgument if the bytes do not fit.
        """
        self._work("sync_load", state.pointer, state.count)

    def statistics(self) -> dict[str, int]:
        """Returns this rank's counters since the start.

        They are steps, meetings (synchronizations of the parameters), sent_bytes, and dense_bytes
        (what an uncompressed fp32 all-reduce in every step would have sent).
        """
        counters = SyncStatistics(size=ctypes.sizeof(SyncStatistics))
        call("sync_get_statistics", self._handle, ctypes.byref(counters))
        return {field[0]: getattr(counters, field[0]) for field in counters._fields_[1:]}

    def close(self) -> None:
        """Frees the library's object, if it is still open.

        A synchronization that is in flight is aborted on all ranks, so call average() first.
        """
        handle, self._handle = self._handle, None
        if handle:
            call("sync_destroy", handle)

    __del__ = destructor("sync_destroy")
