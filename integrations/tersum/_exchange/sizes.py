"""Asks the library what it would decide and take. tersum/exchange/c_sizes.h has the calls."""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Iterable, Sequence
from ctypes import POINTER, c_char_p, c_int, c_size_t, c_uint64
from typing import Any, NamedTuple

from .._library import call
from .plan import sizes_in


class Load(NamedTuple):
    """Describes what one group of ranks is to carry, with its tensors on GPUs."""

    ranks_on_hosts: tuple[int, ...]
    slice_bytes: int = 0  # 0 stands for the usual size
    credit_bytes: int = 0
    compressor: str = "none"
    gradient_elements: int = 0
    gradient_bytes: int = 0
    exchanges: int = 1
    has_owners: bool = False
    has_rules: bool = False
    weight_bytes: int = 0
    longest_row: int = 0


class Sizes(NamedTuple):
    """What a load takes on the rank that needs most, in bytes."""

    slice_bytes: int
    credit_bytes: int
    exchange_bytes: int  # the buffers for gradients on a GPU
    state_bytes: int
    round_bytes: int
    delta_bytes: int  # the buffers for weights on a GPU
    share_bytes: int


class Slices(NamedTuple):
    """How an exchange cuts its gradients."""

    slice_bytes: int
    credit_bytes: int  # of the slices in flight


class Rounds(NamedTuple):
    """How a DeltaGather has worked so far."""

    round_bytes: int
    largest_call_bytes: int
    most_calls: int  # in flight together


class _Load(ctypes.Structure):
    """tersum_load_t"""

    _fields_ = (
        ("size", c_size_t),
        ("ranks_on_hosts", POINTER(c_int)),
        ("hosts", c_size_t),
        ("slice_bytes", c_size_t),
        ("credit_bytes", c_size_t),
        ("compressor", c_char_p),
        ("gradient_elements", c_uint64),
        ("gradient_bytes", c_uint64),
        ("exchanges", c_size_t),
        ("has_owners", c_int),
        ("has_rules", c_int),
        ("weight_bytes", c_uint64),
        ("longest_row", c_uint64),
    )


def _numbers(name: str, argument: Any, count: int) -> list[int]:
    """Returns the numbers that tersum_NAME writes into a struct, behind that struct's size."""
    struct = (c_uint64 * (1 + count))()
    struct[0] = ctypes.sizeof(struct)
    call(name, argument, struct)
    return list(struct)[1:]


def host_id(rank: int) -> str:
    """Returns a text that is equal for exactly the processes that the library counts as a host."""
    text = c_char_p()
    call("host_id", rank, ctypes.byref(text))
    return (text.value or b"").decode(errors="backslashreplace")


def longest_row(shapes: Iterable[Sequence[int]]) -> int:
    """Returns the most elements in a row whose columns `lean` would scale, in any of `shapes`."""
    length, lengths = c_uint64(), [0]
    for shape in set(map(tuple, shapes)):
        call("row_length", *sizes_in(shape), ctypes.byref(length))
        lengths.append(length.value)
    return max(lengths)


@functools.lru_cache(maxsize=1024)
def sizes_of(load: Load) -> Sizes:
    """Returns what the library would take for a load. It needs no GPU and no connection."""
    hosts = len(load.ranks_on_hosts)
    fields: dict[str, Any] = load._asdict()
    fields["ranks_on_hosts"] = (c_int * hosts)(*load.ranks_on_hosts)
    fields["compressor"] = load.compressor.encode()
    struct = _Load(size=ctypes.sizeof(_Load), hosts=hosts, **fields)
    return Sizes(*_numbers("sizes_of", ctypes.byref(struct), len(Sizes._fields)))


def slices_of(exchange: Any) -> Slices:
    """Returns the sizes with which a tersum_exchange_t works."""
    slice_bytes, credit_bytes = c_uint64(), c_uint64()
    call("exchange_get_slices", exchange, ctypes.byref(slice_bytes), ctypes.byref(credit_bytes))
    return Slices(slice_bytes.value, credit_bytes.value)


def rounds_of(delta: Any) -> Rounds:
    """Returns how a tersum_delta_t has worked."""
    return Rounds(*_numbers("delta_get_rounds", delta, len(Rounds._fields)))
