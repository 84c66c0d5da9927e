"""What the two sides of a trial share: its shape, its data, its clock and its result."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from ... import _devices
from ..._exchange.sizes import Rounds, Slices
from .._budget import USUAL, Budget

NONE = "none"
LONG_ENOUGH = 0.02  # A timed call should take so many seconds, beyond four latencies.
COLUMNS = 139  # of a gradient that is all-reduced, since some compressors take only matrices
ROW = 15 * COLUMNS  # A checked shard has an odd multiple of so many elements, over 4 KiB.
USUAL_BYTES = 48 << 20  # A trial may have so many in tensors, if its GPU has room.

_PERIOD = 524_309  # a prime, and more elements than a lossless coder sees at a time


class Shape(NamedTuple):
    """Describes a model's collectives. It is the same on all ranks."""

    dtype: torch.dtype  # of the gradients
    gradient_bytes: int  # of the whole model. A small one gets a brief trial.
    specs: tuple[str, ...]  # the compressors to try beside none
    is_scattered: bool = False  # Tersum gives each rank only its shard of the sum.
    is_all_reduced: bool = True  # The framework alone gives each rank the whole sum.
    weight_dtype: torch.dtype = torch.bfloat16
    weight_bytes: int = 0  # those that are all-gathered across hosts
    deltas: tuple[str, ...] = ()  # the specs of delta to try. The first is timed.
    most_bytes: int = USUAL_BYTES  # of the tensors that the trial holds at a time
    gradient_call: int = 0  # the bytes of the job's usual call; 0: it has one for all
    weight_call: int = 0
    budget: Budget = USUAL  # that of the job


class Result(NamedTuple):
    """What a trial has measured. Only `seconds` and `bits` are the same on all ranks."""

    seconds: dict[str, float]  # for each byte of gradients or weights, by spec or other way
    errors: dict[str, float]  # the distance from the backend's average, over its norm, by spec
    bits: dict[str, float]  # those that are sent for each element, by spec
    ring_seconds: dict[str, float]  # for each byte that a ring would send, by the backend's call
    link: float  # the bytes per second that this group gets out of a host, or infinity
    backend: str
    interfaces: tuple[str, ...]  # Tersum's and the backend's, as far as the kernel has seen them
    sent: int  # the bytes that this host has sent for the trial
    reports: Mapping[str, Slices | Rounds] = {}  # what the library says it has worked with, by spec
    unused_rdma: tuple[str, ...] = ()  # the backend's interface, and an active port beside it


@functools.lru_cache(maxsize=2)
def normal(seed: int) -> Tensor:
    """Returns fp32 values of the standard normal distribution, for fill(). Do not change them."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(_PERIOD, generator=generator, dtype=torch.float32, device="cpu")


def fill(tensor: Tensor, values: Tensor) -> Tensor:
    """Repeats the values all over a vector, and returns it. A GPU needs no CPU for that."""
    for piece in tensor.split(len(values)):
        piece.copy_(values[: len(piece)])
    return tensor


def _bits(tensor: Tensor) -> Tensor:
    """Returns a view of floats as integers."""
    return tensor.view(torch.int32 if tensor.element_size() == 4 else torch.int16)


def repeats(tensor: Tensor, values: Tensor) -> bool:
    """Returns whether a vector has the bits that fill() would give it."""
    words, pieces = _bits(values), _bits(tensor).split(len(values))
    return not torch.stack([(one != words[: len(one)]).any() for one in pieces]).any()


def distance(found: Tensor, exact: Tensor) -> float:
    """Returns the norm of the difference over the norm of `exact`."""
    return float((found.float() - exact.float()).norm() / exact.float().norm())


def is_identical(one: Tensor, other: Tensor | None) -> bool:
    """Returns whether two contiguous CPU tensors are bitwise identical."""
    return other is not None and torch.equal(_bits(one), _bits(other))


def seconds_per_byte(small: tuple[int, float], large: tuple[int, float]) -> float:
    """Returns what each further byte costs, from the bytes and seconds of two calls."""
    mean = large[1] / large[0]
    return min(max((large[1] - small[1]) / (large[0] - small[0]), mean / 4), mean)


class Clock:
    """Times collective calls by the slowest rank."""

    def __init__(self, largest: Callable[[float], float], device: torch.device) -> None:
        """Takes a collective that returns the largest of the ranks' numbers."""
        self._largest, self._device, self.calls = largest, device, 0

    def _settle(self) -> None:
        """Waits for the current stream. Others may hold a pipeline's pending receives."""
        if stream := _devices.current_stream(self._device):
            stream.synchronize()
        self.calls += 1

    def seconds(self, action: Callable[[], object], runs: int = 1) -> float:
        """Starts action() on all ranks together, and returns the seconds until it has ended.

        runs: So many calls follow each other at once, and the fastest after the first counts. The
            first drains a shaper's burst, which any pause would fill again.
        """
        self._settle()
        self._largest(0)
        ends = [time.perf_counter()]
        for _ in range(runs):
            action()
            self._settle()
            ends.append(time.perf_counter())
        times = [self._largest(end - begin) for begin, end in zip(ends, ends[1:])]
        return min(times[1:] or times)
