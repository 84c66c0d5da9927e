"""The library's exchange for a list of leaves, and the velocities of compressors with momentum."""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._arrays import Array
from .._communicator import Communicator
from .._exchange import GradientExchange
from .._library import DTYPES, InvalidArgument, call
from ._private import Arrays
from ._trees import Leaf, memory

# Of a saved exchange, whose parts follow: name and two states of each gradient, with their lengths.
_HEADER = struct.Struct("=7s17xQQ24x")


def rank_and_size(saved: bytes) -> tuple[int, int]:
    """Whose saved exchange this is. Loading checks the rest."""
    magic, rank, size = _HEADER.unpack_from(saved[: _HEADER.size].ljust(_HEADER.size, b"\0"))
    if magic != b"tersumc":
        raise InvalidArgument("these bytes are no saved exchange: pass what state_dict() gave")
    return rank, size


def _holds_states(saved: bytes) -> bool:
    offset, index = _HEADER.size, 0
    while offset < len(saved):
        (length,) = struct.unpack_from("=Q", saved, offset)
        if index % 3 and length > 1:  # one byte says that there is no residual
            return True
        offset, index = offset + 8 + length, index + 1
    return False


class Exchange:
    """Averages arrays in place. Each step is provisional until commit() or rollback().

    A compressor with momentum delivers the velocity v' = m v + g. With the optimizer's `momentum`
    the result is v' - m v, from which that optimizer computes v' again.
    """

    def __init__(
        self,
        world: Communicator,
        leaves: Sequence[Leaf],
        compressor: str | None,
        rules: Mapping[str, str],
        momentum: float | None,
    ) -> None:
        """Collective."""
        self.world, self.leaves = world, leaves
        declared = {
            leaf.name: Array(
                0, int(np.prod(leaf.shape)), DTYPES[leaf.dtype], False, None, leaf.shape
            )
            for leaf in leaves
        }
        self._native = GradientExchange(
            world, declared, compressor, rules, momentum=momentum or 0.0, in_place=True
        )
        self._momentum = momentum or 0.0
        self.velocities: dict[str, NDArray[Any]] = {}
        self._arrived: dict[str, NDArray[Any]] = {}
        for leaf in leaves:
            applied = self._native.momentum(leaf.name)
            if applied and momentum not in (0, applied):
                raise InvalidArgument(
                    f"the compressor of {leaf} applies a momentum of {applied:g}, which must not "
                    f"be applied twice: pass momentum={applied:g} to both average_gradients() and "
                    "optax.sgd(), or momentum=0 for an optimizer without any"
                )
            if applied and momentum:
                self.velocities[leaf.name] = np.zeros(leaf.shape, np.float32)
        self.has_state = _holds_states(self.save())

    def average(self, arrays: Arrays) -> None:
        """One step. When it returns or raises, the library has let go of the arrays."""
        try:
            named = list(zip(self.leaves, arrays))
            works = [self._native.submit(leaf.name, memory(array)) for leaf, array in named[::-1]]
            for work in works:
                work.wait()
        except BaseException:
            self.rollback()
            raise
        if self.velocities:
            self._undo_momentum({leaf.name: array for leaf, array in named})

    def _undo_momentum(self, results: Mapping[str, NDArray[Any]]) -> None:
        # A step that is not finite leaves no trace in the compressors either.
        if all(np.isfinite(result).all() for result in results.values()):
            self._arrived = {name: results[name].astype(np.float32) for name in self.velocities}
        for name, last in self.velocities.items():
            results[name][...] = results[name] - self._momentum * last

    def commit(self) -> None:
        """Keeps what the step has left over."""
        self._native.commit()
        self.velocities.update(self._arrived)
        self._arrived = {}

    def rollback(self) -> None:
        """Goes back to before the step."""
        self._arrived = {}
        self._native.rollback()

    def save(self) -> bytes:
        """This rank's residuals, between steps."""
        return bytes(self._native.save())

    def load(self, saved: Sequence[bytes], velocities: Mapping[str, NDArray[Any]]) -> None:
        """Restores what this rank has saved, or what all ranks of a job of any size have."""
        count = len(saved)
        if count == 1 and rank_and_size(saved[0])[1] > 1:
            self._native.load(saved[0])
        elif count:
            data = (ctypes.c_char_p * count)(*saved)
            lengths = (ctypes.c_size_t * count)(*map(len, saved))
            call("exchange_load_all", self._native._handle, data, lengths, ctypes.c_size_t(count))
        for name in self.velocities.keys() & velocities.keys():
            self.velocities[name] = velocities[name].reshape(self.velocities[name].shape)

    def counters(self) -> dict[str, int]:
        """Those of the library."""
        return dict(self._native.statistics())
