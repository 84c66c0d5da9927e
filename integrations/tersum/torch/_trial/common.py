"""What the two sides of a trial share: its shape, its data, its clock and its result."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from ... import _devices

NONE = "none"
LONG_ENOUGH = 0.02  # A timed call should take so many seconds, beyond four latencies.
COLUMNS = 139  # of a gradient that is all-reduced, since some compressors take only matrices
ROW = 15 * COLUMNS  # A shard has a multiple of so many elements: an odd number, and over 4 KiB.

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
    most_bytes: int = 32 << 20  # of one call


class Result(NamedTuple):
    """What a trial has measured. Only `seconds` is the same on all ranks."""

    seconds: dict[str, float]  # for each byte of gradients or weights, by spec or other way
    errors: dict[str, float]  # the distance from the backend's average, over its norm, by spec
    bits: dict[str, float]  # those that are sent for each element, by spec
    ring_seconds: dict[str, float]  # for each byte that a ring would send, by the backend's call
    link: float  # the bytes per second that this group gets out of a host, or infinity
    backend: str
    interfaces: tuple[str, ...]  # Tersum's and the backend's, as far as the kernel has seen them
    sent: int  # the bytes that this host has sent for the trial


def normal(count: int, seed: int) -> Tensor:
    """Returns up to `count` fp32 values of the standard normal distribution, for repeated()."""
    generator, count = torch.Generator().manual_seed(seed), min(count, _PERIOD)
    return torch.randn(count, generator=generator, dtype=torch.float32, device="cpu")


def repeated(values: Tensor, count: int) -> Tensor:
    """Returns `count` elements that repeat the values. That is quicker than drawing them all."""
    return values.repeat(math.ceil(count / len(values)))[:count]


def distance(found: Tensor, exact: Tensor) -> float:
    """Returns the norm of the difference over the norm of `exact`."""
    return float((found.float() - exact.float()).norm() / exact.float().norm())


def is_identical(one: Tensor, other: Tensor) -> bool:
    """Returns whether two contiguous CPU tensors are bitwise identical."""
    words = torch.int32 if one.element_size() == 4 else torch.int16
    return torch.equal(one.view(words), other.view(words))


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
