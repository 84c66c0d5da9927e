"""Estimates the time of a training step from the measured times of an all-reduce."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ..torch._link import LEAST_GAIN

_LAYERS = 24
_BACKWARD = 2 / 3  # the backward pass's share of the compute time


class Measured(NamedTuple):
    """A time that was measured in several rounds, with the bounds of its noise."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, rounds: Sequence[float]) -> Measured:
        """Returns the median and a range beyond all rounds, which is wider the fewer they are.

        One round tells nothing about the noise, so its range has no bounds.
        """
        low, high = min(rounds), max(rounds)
        if len(rounds) == 1 or low <= 0:
            return cls(statistics.median(rounds), 0, math.inf)
        margin = (high / low) ** (1 / len(rounds))
        return cls(statistics.median(rounds), low / margin, high * margin)


def step_ms(compute_ms: float, exchange_ms: float) -> float:
    """Estimates a training step's milliseconds if communication overlaps the backward pass.

    It assumes 24 equal layers, each averaged as soon as its gradient is ready.

    compute_ms: the time of the forward and backward pass, of which the latter takes two thirds.
    exchange_ms: the time to average all gradients over the ranks.
    """
    shorter, longer = sorted((_BACKWARD * compute_ms, exchange_ms))
    return (1 - _BACKWARD) * compute_ms + longer + shorter / _LAYERS


def _step(compute_ms: float, exchange_ms: Measured) -> Measured:
    """Returns step_ms() for the median and for both bounds."""
    return Measured(*(step_ms(compute_ms, one) for one in exchange_ms))


def _range(step: Measured) -> str:
    """Returns the bounds of a time in milliseconds as words."""
    if math.isinf(step.high):
        return f"at least {step.low:.0f} ms"
    return f"{step.low:.0f} to {step.high:.0f} ms"


def _enough_bits(steps: Mapping[int, Measured]) -> int | None:
    """Returns the most bits whose step is within 5 % of the fastest, or None if noise decides."""
    for bits in sorted(steps, reverse=True):
        others = [one for other, one in steps.items() if other != bits]
        if steps[bits].high <= LEAST_GAIN * min(one.low for one in others):
            return bits
        if steps[bits].low <= LEAST_GAIN * min(one.high for one in others):
            break
    return None


def widths(compute_ms: float, exchanges_ms: Mapping[int, Measured]) -> str:
    """Returns a report line with the estimated step time at each bit width of a quantizer.

    The quantizer is the compressor `lean`. The line recommends the most bits with which a step is
    within 5 % of the fastest, unless that depends on the noise.

    compute_ms: the time of the forward and backward pass.
    exchanges_ms: the time to average all gradients with that compressor, by number of bits.
    """
    steps = {bits: _step(compute_ms, one) for bits, one in exchanges_ms.items()}
    if (enough := _enough_bits(steps)) is None:
        times = ", ".join(f"{_range(one)} with lean:bits={bits}" for bits, one in steps.items())
        return f"a step would take {times}; which width is best lies within the noise"
    times = ", ".join(f"{one.median:.0f} ms with lean:bits={bits}" for bits, one in steps.items())
    advice = f"fewer bits than {enough} would gain little on this link"
    if enough == min(steps):
        advice = f"lean:bits={enough} is clearly the fastest on this link"
    if enough < max(steps):
        advice += ". Narrow widths can raise the loss: see docs/guide/choosing.md"
    return f"a step would take about {times}; {advice}"


def verdict(
    spec: str,
    backend: str,
    parameters: float,
    compute_ms: float,
    exchanges_ms: tuple[Measured, Measured],
) -> str:
    """Returns a sentence that says whether the compressor `spec` would speed up training.

    It "pays" if the estimated step with the uncompressed `backend` takes at least 5 % longer. If
    that depends on the noise, the sentence says so instead.

    parameters: the model's parameter count, which is only quoted.
    compute_ms: the time of the forward and backward pass.
    exchanges_ms: the times to average all gradients, with `backend` and with `spec`.
    """
    dense, compressed = (_step(compute_ms, one) for one in exchanges_ms)
    times = f"about {compressed.median:.0f} ms, against {dense.median:.0f} ms"
    if dense.low >= LEAST_GAIN * compressed.high:
        answer = f"{spec} pays here"
    elif dense.high < LEAST_GAIN * compressed.low:
        answer = f"{spec} does not pay here"
    else:
        answer = f"the gain of {spec} lies within the noise"
        times = f"{_range(compressed)}, against {_range(dense)}"
    return (
        f"{answer}: with {parameters / 1e6:g} million parameters and {compute_ms:g} ms of "
        f"computing, a step would take {times} with {backend}."
    )
