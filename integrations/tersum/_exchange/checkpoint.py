"""The library's answers about a saved exchange. Python never reads these bytes itself."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator
from typing import Any, NamedTuple

from .._arrays import view
from .._library import CheckpointInfo, Residual, call

Saved = Any  # bytes in host memory, in whatever view() takes


class About(NamedTuple):
    """What a saved exchange says about itself."""

    rank: int
    size: int
    step: int
    sums: bool
    has_state: bool


def copy_of(address: int, length: int) -> bytearray:
    """So many bytes of host memory."""
    return bytearray((ctypes.c_char * length).from_address(address))


@contextlib.contextmanager
def _opened(saved: Saved) -> Iterator[ctypes.c_void_p]:
    data, handle = view(saved, "a saved exchange"), ctypes.c_void_p()
    call("checkpoint_open", data.pointer, data.count, ctypes.byref(handle))
    try:
        yield handle
    finally:
        call("checkpoint_destroy", handle)


def about(saved: Saved) -> About:
    """Reads all bytes. InvalidArgument, with a reason, unless they are intact."""
    info = CheckpointInfo(size=ctypes.sizeof(CheckpointInfo))
    with _opened(saved) as handle:
        call("checkpoint_get_info", handle, ctypes.byref(info))
    return About(info.rank, info.ranks, info.step, bool(info.sums), bool(info.has_state))


def residuals_in(saved: Saved) -> dict[str, bytearray]:
    """What the rank had yet to add to its gradients, as fp32, by their names."""
    first, count = ctypes.POINTER(Residual)(), ctypes.c_size_t()
    with _opened(saved) as handle:
        call("checkpoint_residuals", handle, ctypes.byref(first), ctypes.byref(count))
        found = (first[index] for index in range(count.value))
        return {one.key.decode(): copy_of(one.values, 4 * one.count) for one in found}
