"""Measures the factor by which a program multiplies `.grad` between a backward pass and its step.

A loop may divide the gradients by a token count. That also divides the residual that they contain,
which came from a step with another count. A constant factor does no harm.

A few gradient elements are sampled after the pass and before the step. Their ratio is read before
the next backward pass, by when the GPU has long computed it.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import statistics
from collections.abc import Iterable

import torch
from torch import Tensor

from ... import _devices
from ..._tensors import as_real
from .parts import Parts

_PARAMETERS = 3  # the number of sampled parameters
_CANDIDATES = 24  # the maximum number of parameters that are tried in a pass
_ELEMENTS = 8  # the number of sampled elements of each
_SEARCHED = 1 << 16  # They are the largest among about so many, since most may be zero.
_TOLERANCE = 0.02  # Factors within this relative distance are equal, even in bf16.


@dataclasses.dataclass
class _Samples:
    """The values of a few elements of one gradient, from a backward pass until its step."""

    numel: int
    indices: Tensor
    start: Tensor | None  # the values since which only the program may have written
    intervals: list[Tensor] = dataclasses.field(default_factory=list)  # start, end, start, ...


def _is_dense(gradient: Tensor | None) -> bool:
    """Returns whether a gradient has enough elements in memory to be sampled."""
    return gradient is not None and gradient.layout == torch.strided and gradient.numel() > 1


def _large_elements(gradient: Tensor) -> Tensor:
    """Returns the flat index of a large element in each of a few ranges of a real gradient."""
    stride = gradient.numel() // _SEARCHED | 1
    values = gradient.reshape(-1)[::stride]
    rows = min(_ELEMENTS, len(values))
    width = len(values) // rows
    columns = values[: rows * width].abs().view(rows, width).argmax(1)
    return (columns + torch.arange(rows, device=gradient.device) * width) * stride


def _factor_in(intervals: list[list[float]]) -> float | None:
    """Returns the factor that all elements have in common, or None if the samples show none."""
    ratios = [
        math.prod(end / start for start, end in zip(values[::2], values[1::2], strict=True))
        for values in zip(*intervals, strict=True)
        if all(value and math.isfinite(value) for value in values)
    ]
    if len(ratios) < 2:
        return None
    factor = statistics.median_low(ratios)
    return factor if all(_is_close(ratio, factor) for ratio in ratios) else None


def _is_close(first: float, second: float, tolerance: float = _TOLERANCE) -> bool:
    return math.isclose(first, second, rel_tol=tolerance)


class Factors:
    """Follows the factors that a program applies to the gradients of one model, on this rank.

    PyTorch's clipping and unscaling do not count, and neither do an optimizer's own writes.
    """

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self.is_steady = True  # If not, other ranks may see a variation in their own shards.
        self._samples: dict[Tensor, _Samples] = {}
        self._awaits_gradients = False
        self.forget()
        self.read_parameters()

    def forget(self) -> None:
        """Forgets the factors of all steps so far."""
        self.last: float | None = None  # the factor of the last measured step
        self.previous: float | None = None  # the factor of the step before
        self.has_varied = False
        self._passes = 0
        self._first: dict[Tensor | None, float] = {}  # of each parameter, and of all
        self._copies: list[tuple[Tensor, Tensor, torch.Event | None]] = []  # bound for the host

    def read_parameters(self) -> None:
        """Chooses small, medium and large parameters to sample."""
        trained = [param for part in self._parts.parameters for param in part]
        trained = [param for param in trained if param.requires_grad]
        trained.sort(key=lambda param: self._parts.weight(param).numel())
        count = len(trained)
        order = (
            (offset + count * quarter // 4) % count
            for offset in range(count)
            for quarter in (0, 2, 3)
        )
        self._candidates = [trained[index] for index in dict.fromkeys(order)][:_CANDIDATES]

    def begin_pass(self) -> None:
        """Notes that an exchanged backward pass begins."""
        self._samples, self._awaits_gradients = {}, self._parts.shows_gradients
        self._passes += 1
        may_vary = self._parts.shows_gradients and self._passes > 1
        self.is_steady = self._parts.is_replicated or not may_vary

    def after_pass(self) -> None:
        """Samples the gradients that an exchanged pass has left, unless they are in flight."""
        if self._awaits_gradients and not self._parts.is_in_flight():
            self.note_arrival(self._candidates)
            self._awaits_gradients = False

    def note_arrival(self, parameters: Iterable[Tensor]) -> None:
        """Samples some of these gradients, which have just got their averages."""
        wanted = _PARAMETERS - len(self._samples) if self._awaits_gradients else 0
        pairs = ((param, self._parts.gradient(param)) for param in parameters)
        for param, gradient in itertools.islice((p for p in pairs if _is_dense(p[1])), wanted):
            assert gradient is not None
            values = as_real(gradient)
            indices = _large_elements(values)
            self._samples[param] = _Samples(gradient.numel(), indices, values.take(indices))

    def _values(self, param: Tensor) -> Tensor | None:
        """Returns the present values of the sampled elements, or None if the gradient is gone."""
        gradient, samples = self._parts.gradient(param), self._samples[param]
        if gradient is None or not _is_dense(gradient):
            return None
        is_alike = (gradient.numel(), gradient.device) == (samples.numel, samples.indices.device)
        return as_real(gradient).take(samples.indices) if is_alike else None

    def _end_interval(self, param: Tensor) -> None:
        """Records what the program has done to a gradient since the last sample."""
        samples = self._samples[param]
        if samples.start is not None and (values := self._values(param)) is not None:
            samples.intervals += [samples.start, values]
        samples.start = None

    def note_rewrite(self, is_done: bool) -> None:
        """Leaves out what PyTorch does to the gradients between the two calls."""
        for param, samples in self._samples.items():
            if is_done:
                samples.start = self._values(param)
            else:
                self._end_interval(param)

    def before_update(self, parameters: Iterable[Tensor]) -> None:
        """Starts to copy the samples of these parameters to the host. It does not wait."""
        if self._awaits_gradients and not self._samples and self._parts.is_in_flight():
            self._note_step(1.0)  # The program has not touched the gradients.
        for param in self._samples.keys() & parameters:
            self._end_interval(param)
            if intervals := self._samples.pop(param).intervals:
                stream = _devices.current_stream(intervals[0].device)
                copy = torch.stack(intervals).to("cpu", non_blocking=True)
                self._copies.append((param, copy, stream and stream.record_event()))
        self._awaits_gradients = False

    def read(self) -> None:
        """Evaluates the samples of the updates so far. Call it before a backward pass."""
        copies, self._copies, found = self._copies, [], []
        for param, copy, event in copies:
            if event is not None:
                event.synchronize()
            if (factor := _factor_in(copy.tolist())) is not None:
                found.append(factor)
                first = self._first.get(param)
                self.is_steady |= first is not None and _is_close(factor, first, _TOLERANCE / 2)
                self.has_varied |= not _is_close(factor, self._first.setdefault(param, factor))
        if found:
            self._note_step(statistics.median_low(found))

    def _note_step(self, factor: float) -> None:
        """Records the factor that stands for all gradients of a step."""
        self.previous, self.last = self.last, factor
        self.has_varied |= not _is_close(factor, self._first.setdefault(None, factor))
