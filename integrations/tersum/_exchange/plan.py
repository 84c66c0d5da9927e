"""Describes the gradients and options of an exchange to the library."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Container, Mapping, Sequence
from typing import Any, NamedTuple

from .. import _library
from .._arrays import Array, view
from .._library import DTYPES, Gradient, call

# The bytes of an element, by its code.
WIDTHS = {code: int("".join(filter(str.isdigit, n)) or 8) // 8 for n, code in DTYPES.items()}


class Segment(NamedTuple):
    """Describes a run of one parameter's elements in a gradient, so that `lean` finds its rows."""

    name: str  # of the parameter
    size: int
    shape: tuple[int, ...]  # of the tensor from which they are, in the order of its memory
    first: int = 0  # the element of that tensor with which they begin


class Planned(NamedTuple):
    """Describes one gradient of a plan, which is the list of gradients that an exchange handles."""

    name: str
    shape: tuple[int, ...]
    dtype: int  # a code from DTYPES
    position: int  # its place in the order of the forward pass
    on_device: bool = False
    owner: int = -1  # the only rank that gets the result; with -1 all ranks get it
    compressor: str = ""  # overrides all options and settings
    undoes_momentum: bool = False  # The result is a gradient, even if its compressor has momentum.
    segments: tuple[Segment, ...] = ()  # Without any, it is one tensor of `shape`.


class Options(NamedTuple):
    """Holds the options of a gradient exchange. For an empty string the TERSUM_* settings apply."""

    compressor: str = ""
    rules: str = ""  # in the format of TERSUM_COMPRESSOR_RULES
    sums: bool = False
    momentum: float = 0.0
    by_host: bool = True  # the ranks of a host share their residuals
    # Adjacent gradients are fused up to this size. With 0 the settings decide.
    bucket_bytes: int = 0
    relay_sums: bool = False  # the other hosts add a gradient up for its owner
    sums_on_gpus: bool = False  # on one host, the GPUs add it up for its owner
    payloads_wait: bool = False  # in host memory, if the plan allows that; see set_aside()
    slice_bytes: int = 0  # With 0 the settings decide, also on the credit.
    credit_bytes: int = 0
    is_probe: bool = False  # Its rounds are no training steps.
    fetchable: bool = False  # Rank 0 can get all ranks' state by fetch().


def sizes_in(shape: Sequence[int]) -> tuple[Any, int]:
    """Returns a shape as an array of the C interface, and its length."""
    return (ctypes.c_size_t * len(shape))(*shape), len(shape)


def described(one: Planned) -> Gradient:
    """Converts a gradient's description to the struct of the C interface."""
    kind = math.prod(one.shape), one.dtype, one.position, one.compressor.encode() or None
    place = one.on_device, one.owner + 1
    rows = [
        _library.Segment(its.name.encode(), its.size, *sizes_in(its.shape), its.first)
        for its in one.segments
    ]
    segments = (_library.Segment * len(rows))(*rows), len(rows)
    return Gradient(
        one.name.encode(), *kind, *place, *sizes_in(one.shape), one.undoes_momentum, *segments
    )


def read_velocities(
    gradients: Sequence[Planned], names: Container[str], owner: str, *handle: Any
) -> dict[str, bytearray]:
    """Returns copies of the velocities of those gradients that have these names.

    owner, handle: The prefix of the library's function, and its arguments before the index.
    """
    found = {}
    for index, one in enumerate(gradients):
        if one.name in names:
            found[one.name] = bytearray(math.prod(one.shape) * WIDTHS[one.dtype])
            call(f"{owner}_get_velocity", *handle, index, view(found[one.name], "values").pointer)
    return found


def write_velocities(
    gradients: Sequence[Planned],
    names: Container[str],
    given: Mapping[str, Array],
    owner: str,
    *handle: Any,
) -> None:
    """Overwrites the same velocities by `given` arrays in host memory that fit, or by zeros."""
    for index, one in enumerate(gradients):
        if one.name not in names:
            continue
        values = given.get(one.name)
        fits = values and (values.count, values.dtype) == (math.prod(one.shape), one.dtype)
        call(f"{owner}_set_velocity", *handle, index, values.pointer if values and fits else None)
