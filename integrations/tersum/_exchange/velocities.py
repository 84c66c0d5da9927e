"""Undoes the momentum of compressors. tersum/exchange/c_velocities.h describes each call."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Container, Mapping, Sequence
from typing import Any

from .._arrays import Array
from .._communicator import LEGACY_STREAM
from .._library import Gradient, InvalidArgument, call, destructor
from .kept import Planned, described


class Velocities:
    """Turns the velocities v' = m v + g that compressors with momentum return into gradients.

    The program gets v' - m v, from which SGD with the same momentum computes v' again. So the
    optimizer needs no hook, and schedules, clipping and accumulation see what they would see
    without compression. Without any momentum no method does anything.
    """

    _handle: Any = None

    def __init__(self, gradients: Sequence[Planned], momenta: Mapping[str, float]) -> None:
        """Starts with a velocity of zero for each gradient that has a momentum to undo, by name.

        Gradients on a GPU must be on the current one.
        """
        self._gradients = {one.name: (index, one) for index, one in enumerate(gradients)}
        self.planned = {one.name: one for one in gradients if momenta.get(one.name)}
        self.is_marked = False
        if self.planned:
            table = (Gradient * len(gradients))(*map(described, gradients))
            values = (ctypes.c_double * len(table))(*(momenta.get(g.name, 0) for g in gradients))
            handle = ctypes.c_void_p()
            call("velocities_create", table, values, len(table), ctypes.byref(handle))
            self._handle = handle

    def _call(self, name: str, *arguments: Any) -> None:
        if self._handle:
            call(f"velocities_{name}", self._handle, *arguments)

    def _index_of(self, name: str, values: Array | None) -> int:
        """Returns a gradient's index. Raises InvalidArgument if `values` do not fit it."""
        index, one = self._gradients[name]
        if values and (values.count, values.dtype) != (math.prod(one.shape), one.dtype):
            raise InvalidArgument(f"the velocity of {name} has the wrong size or dtype")
        return index

    def _call_for(self, name: str, names: Sequence[str]) -> None:
        indices = [self._gradients[one][0] for one in names]
        self._call(name, (ctypes.c_size_t * len(indices))(*indices), len(indices))

    def subtract(self, name: str, result: Array, stream: int | None = None) -> None:
        """Turns a result into a gradient, in place. Call it for all results of a step.

        On a GPU the work goes into `stream`, which is None for the default one, and nothing waits.
        """
        if self._handle and result.count:
            stream = stream or (LEGACY_STREAM if result.on_device else None)
            self._call("subtract", self._index_of(name, result), result.pointer, stream)

    def commit(self) -> None:
        """Ends a step, and keeps its velocities unless one of its results was not finite."""
        self._call("commit")

    def rollback(self) -> None:
        """Ends a step, and discards its velocities."""
        self._call("rollback")

    def scale(self, factor: float) -> None:
        """Multiplies the velocities by `factor`, between steps, when residuals are scaled."""
        self._call("scale", factor)

    def mark(self, but: Container[str] = ()) -> None:
        """Keeps the last velocities for undo(). Those named in `but` keep their earlier mark."""
        self._call_for("mark", [name for name in self.planned if name not in but])
        self.is_marked = True

    def undo(self, names: Container[str]) -> None:
        """Gives these gradients the velocities that they had at mark(), between steps."""
        self._call_for("return", [name for name in self.planned if name in names])

    def get(self, name: str, values: Array, marked: bool = False) -> None:
        """Copies a gradient's last or marked velocity to `values` in host memory."""
        self._call("get", self._index_of(name, values), marked, values.pointer)

    def set(self, name: str, values: Array | None) -> None:
        """Overwrites a gradient's last velocity by `values` in host memory, or by zeros."""
        self._call("set", self._index_of(name, values), values and values.pointer)

    __del__ = destructor("velocities_destroy")
