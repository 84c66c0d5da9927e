"""Inspects a saved exchange through the library. Python never parses these bytes itself."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from .._arrays import view
from .._library import CheckpointInfo, Residual, call

Saved = Any  # bytes in host memory, in any form that view() accepts


class About(NamedTuple):
    """Describes the bytes that one rank has saved of its gradient exchange for a checkpoint.

    rank, size: the rank that saved it, and the number of ranks in that job.
    step: the number of the next step.
    sums: whether the exchange summed instead of averaging.
    has_state: whether any compressor kept state between steps.
    """

    rank: int
    size: int
    step: int
    sums: bool
    has_state: bool


def copy_of(address: int, length: int) -> bytearray:
    """Returns a copy of `length` bytes of host memory at `address`."""
    return bytearray((ctypes.c_char * length).from_address(address))


def table_of(saved: Sequence[Saved]) -> tuple[Any, Any, int]:
    """Returns the addresses, the sizes and the number of these states, for a call of C."""
    views = [view(one, "a saved exchange") for one in saved]
    data = (ctypes.c_void_p * len(views))(*(one.pointer for one in views))
    return data, (ctypes.c_size_t * len(views))(*(one.count for one in views)), len(views)


@contextlib.contextmanager
def _opened(saved: Saved) -> Iterator[ctypes.c_void_p]:
    """Has the library parse the bytes of a saved gradient exchange, and yields a C handle to them.

    The handle is freed afterwards. Raises InvalidArgument if the bytes are not intact.
    """
    data, handle = view(saved, "a saved exchange"), ctypes.c_void_p()
    call("checkpoint_open", data.pointer, data.count, ctypes.byref(handle))
    try:
        yield handle
    finally:
        call("checkpoint_destroy", handle)


def about(saved: Saved) -> About:
    """Checks the bytes of a saved gradient exchange, and returns who saved them and at which step.

    Raises InvalidArgument, with a `reason`, if the bytes are not intact.
    """
    info = CheckpointInfo(size=ctypes.sizeof(CheckpointInfo))
    with _opened(saved) as handle:
        call("checkpoint_get_info", handle, ctypes.byref(info))
    return About(info.rank, info.ranks, info.step, bool(info.sums), bool(info.has_state))


def move_to_step(saved: Saved, step: int) -> None:
    """Changes a saved gradient exchange in place, so that it loads at `step`, with residuals alone.

    Raises InvalidArgument if the bytes are not intact, or are of format 1 or 2.
    """
    data = view(saved, "a saved exchange")
    call("checkpoint_move_to_step", data.pointer, data.count, step)


def residuals_in(saved: Saved) -> dict[str, bytearray]:
    """Returns copies of the residuals in a saved gradient exchange, as fp32 bytes by gradient name.

    It includes only gradients whose compressor state is a single array. Raises InvalidArgument if
    the bytes are not intact, or are of format 1 or 2, which name no gradients.
    """
    first, count = ctypes.POINTER(Residual)(), ctypes.c_size_t()
    with _opened(saved) as handle:
        call("checkpoint_residuals", handle, ctypes.byref(first), ctypes.byref(count))
        found = (first[index] for index in range(count.value))
        return {one.key.decode(): copy_of(one.values, 4 * one.count) for one in found}
