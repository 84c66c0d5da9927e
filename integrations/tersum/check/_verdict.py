"""Estimates the time of a training step from the measured times of an all-reduce."""

from __future__ import annotations

from collections.abc import Mapping

from ..torch._link import LEAST_GAIN

_LAYERS = 24
_BACKWARD = 2 / 3  # the backward pass's share of the compute time


def step_ms(compute_ms: float, exchange_ms: float) -> float:
    """Estimates a training step's milliseconds if communication overlaps the backward pass.

    It assumes 24 equal layers, each averaged as soon as its gradient is ready.

    compute_ms: the time of the forward and backward pass, of which the latter takes two thirds.
    exchange_ms: the time to average all gradients over the ranks.
    """
    shorter, longer = sorted((_BACKWARD * compute_ms, exchange_ms))
    return (1 - _BACKWARD) * compute_ms + longer + shorter / _LAYERS


def widths(compute_ms: float, exchanges_ms: Mapping[int, float]) -> str:
    """Returns a report line with the estimated step time at each bit width of a quantizer.

    The quantizer is the compressor `lean`. The line recommends the most bits with which a step is
    within 5 % of the fastest.

    compute_ms: the time of the forward and backward pass.
    exchanges_ms: the time to average all gradients with that compressor, by number of bits.
    """
    steps = {bits: step_ms(compute_ms, one) for bits, one in exchanges_ms.items()}
    enough = max(bits for bits, one in steps.items() if one <= LEAST_GAIN * min(steps.values()))
    times = ", ".join(f"{one:.0f} ms with lean:bits={bits}" for bits, one in steps.items())
    advice = f"fewer bits than {enough} would gain little on this link"
    if enough < max(steps):
        advice += ". Narrow widths can raise the loss: see docs/guide/choosing.md"
    return f"a step would take about {times}; {advice}"


def verdict(
    spec: str, backend: str, parameters: float, compute_ms: float, exchanges_ms: tuple[float, float]
) -> str:
    """Returns a sentence that says whether the compressor `spec` would speed up training.

    It "pays" if the estimated step with the uncompressed `backend` takes at least 5 % longer.

    parameters: the model's parameter count, which is only quoted.
    compute_ms: the time of the forward and backward pass.
    exchanges_ms: the times to average all gradients, with `backend` and with `spec`.
    """
    dense, compressed = (step_ms(compute_ms, one) for one in exchanges_ms)
    answer = "pays" if dense >= LEAST_GAIN * compressed else "does not pay"
    return (
        f"{spec} {answer} here: with {parameters / 1e6:g} million parameters and {compute_ms:g} ms "
        f"of computing, a step would take about {compressed:.0f} ms, against {dense:.0f} ms with "
        f"{backend}."
    )
