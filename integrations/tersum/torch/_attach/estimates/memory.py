"""Finds out for TERSUM_AUTO what fits into host memory and GPU memory.

The library says what its buffers and shares take. This module adds the tensors that Python holds.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import torch

from ...._exchange.sizes import Load, Sizes, sizes_of
from ...._units import amount
from ..._budget import ON_CPUS, USUAL, Budget
from ..._errors import translated
from ..._gradients.local import LOCAL, LOCAL_ON_GPU
from ..._gradients.rules import Choice
from ..._trial import USUAL_BYTES
from ..._weights import DELTA, DELTA_ON_GPU, is_delta
from ..sizes import Part
from .choices import (
    BACKEND,
    NONE,
    ONLY_WEIGHTS,
    PLAIN,
    VARIABLES,
    Choices,
    Facts,
    copied_fraction,
    offers,
    served_fraction,
)

# Any later step may need 95 % of a GPU. The rest of the 5 % is for the allocators' rounding.
_OF_GPU = 0.048
_MOST_BUFFERS = 1e9  # Between hosts, one model's buffers take no more of any GPU.
_HALVINGS = 6  # The smallest budget has slices of 256 KiB.
_LEAST_PART = 0.1  # A copy of a smaller part of the weights is not worth its memory.
_ON_GPU = {DELTA: DELTA_ON_GPU, LOCAL: LOCAL_ON_GPU}
# tests/simgpu/test_memory_bound.py holds this number against measurements.
_HASHING = 4  # Under ZeRO 3, delta hashes weights with so many times the budget's scratch memory.


def gpu_room(device: torch.device | None) -> float:
    """Returns the bytes that Tersum may take of this GPU, for all models together."""
    if device is None:
        return math.inf
    read: Any = torch.cuda.mem_get_info if device.type == "cuda" else None
    free, total = (read or torch.accelerator.get_memory_info)(device)
    counters: Any = torch.cuda if device.type == "cuda" else torch.accelerator
    cached = counters.memory_reserved(device) - counters.memory_allocated(device)
    return float(min(_OF_GPU * total, 0.8 * (free + cached)))  # The setup empties that cache.


def is_integrated(device: torch.device | None) -> bool:
    """Returns whether this GPU has no memory of its own, as on a GB10 or a Jetson."""
    read = device and getattr(torch.get_device_module(device), "get_device_properties", None)
    return bool(read and getattr(read(device), "is_integrated", False))


def host_bytes(facts: Facts, choices: Choices) -> int:
    """Returns the memory that the shares of these choices take on a host."""
    return sum(facts.on_host(facts.kept_parts(value)) for value in choices[1:])


def _answer(facts: Facts, part: Part, budget: Budget, **load: Any) -> Sizes:
    """Returns the library's sizes for a load of one process group."""
    own = facts.gradients  # The setup refuses a variable that has no size.
    given = [int(one) if math.isfinite(one) else 0 for one in (own.slice_bytes, own.credit_bytes)]
    slices = budget.slice_bytes or given[0], budget.credit_bytes or given[1]
    with translated():
        return sizes_of(Load(part.on_hosts, *slices, **load))


def _answers(facts: Facts, choices: Choices, budget: Budget) -> Iterator[Sizes]:
    """Yields the library's sizes for the weights and the gradients of each process group."""
    for part in facts.kept_parts(choices.weights):
        yield _answer(facts, part, budget, weight_bytes=part.size)
    for part in facts.gradient_parts if choices.compressor != BACKEND else []:
        yield _answer(
            facts,
            part,
            budget,
            compressor=choices.compressor,
            gradient_elements=part.elements,
            gradient_bytes=part.size,
            has_owners=part.is_scattered,
            has_rules=facts.gradients.has_rules,
            longest_row=facts.gradients.longest_row,
        )


def share_bytes(facts: Facts, value: str) -> float:
    """Returns the most bytes that a rank keeps for this value of weights= or accumulation=."""
    parts = facts.kept_parts(value)
    if is_delta(value):
        return sum(_answer(facts, one, USUAL, weight_bytes=one.size).share_bytes for one in parts)
    return sum(one.size / min(one.on_hosts) for one in parts)


def _library_bytes(facts: Facts, choices: Choices, budget: Budget) -> float:
    """Returns the bytes of a GPU that the library takes for buffers. They stay until the end."""
    return sum(one.exchange_bytes + one.delta_bytes for one in _answers(facts, choices, budget))


def _held_gradients(facts: Facts, choices: Choices, budget: Budget) -> float:
    """Returns the bytes of gradients in flight that the framework alone would not hold."""
    gradients = facts.gradients
    if choices.compressor == BACKEND:
        return 0
    most = budget.window + gradients.without_window
    if _keeps_state(choices):  # Such an exchange cannot always send what a full window holds.
        most = math.inf
    if choices.accumulation == NONE:
        return min(gradients.held, most)
    sums = sum(one.size for one in facts.kept_parts(LOCAL))
    return min(gradients.held_locally, most) + min(sums, 2 * budget.scratch)


def _keeps_state(choices: Choices) -> bool:
    """Returns whether the compressor of these choices keeps residuals or other state."""
    return choices.compressor != BACKEND and Choice(choices.compressor, ";").can_keep_state


def _buffer_bytes(facts: Facts, choices: Choices, budget: Budget) -> float:
    """Returns the bytes of a GPU that hold gradients and weights on their way."""
    held = _held_gradients(facts, choices, budget)
    if choices.weights != NONE:  # The forward pass needs these, and the backward pass the others.
        early = _HASHING * budget.scratch if facts.owns_step else budget.ahead
        held = max(held, min(sum(one.size for one in facts.weight_parts), early))
    return held + _library_bytes(facts, choices, budget)


def _residual_bytes(facts: Facts, choices: Choices) -> int:
    """Returns the bytes of a GPU that the compressor's state takes."""
    return sum(one.state_bytes for one in _answers(facts, choices, USUAL))


def shares_on_gpu(facts: Facts, choices: Choices) -> float:
    """Returns the bytes of a GPU that the shares take which these choices put there."""
    return sum(share_bytes(facts, one) for one in choices[1:] if one in _ON_GPU.values())


def _budgets(facts: Facts) -> Iterator[Budget]:
    """Yields the usual budget, and then halves it. A size that the user has set stays as it is."""
    yield USUAL
    gradients, usual = facts.gradients, sizes_of(Load((1,) * facts.hosts))
    for shift in range(1, _HALVINGS + 1):
        yield Budget(
            USUAL.window / 2**shift,
            USUAL.ahead / 2**shift,
            0 if gradients.slice_bytes else usual.slice_bytes >> shift,
            0 if gradients.credit_bytes else usual.credit_bytes >> shift,
        )


def budget_for(facts: Facts, choices: Choices) -> Budget:
    """Returns the largest budget with which these choices fit, or the best one if none does.

    Small buffers cost speed, so they give residuals and shares at most three quarters of the room.
    """
    kept = _residual_bytes(facts, choices) + shares_on_gpu(facts, choices)
    sizes = {one: _buffer_bytes(facts, choices, one) for one in _budgets(facts)}
    room = max(facts.gpu_room - kept, facts.gpu_room / 4)
    if facts.hosts > 1:
        room = min(room, _MOST_BUFFERS)
    enough = max(room, min(sizes.values()))
    return next(one for one, size in sizes.items() if size <= enough)


def budget_of_setup(facts: Facts, choices: Choices, fixed: Choices) -> Budget:
    """Returns the budget with which a model is set up. The library limits what the user has set."""
    budget = budget_for(facts, choices) if facts.gradients.on_gpus else ON_CPUS
    return budget._replace(copied=1 if fixed.weights else copied_fraction(facts, choices))


def gpu_bytes(facts: Facts, choices: Choices) -> int:
    """Returns the most memory that a GPU holds with these choices, beyond that of the plain job."""
    if choices == PLAIN or not facts.gradients.on_gpus:
        return 0
    buffers = _buffer_bytes(facts, choices, budget_for(facts, choices))
    return int(buffers + _residual_bytes(facts, choices) + shares_on_gpu(facts, choices))


def for_trial(facts: Facts, choices: Choices, weights: str) -> tuple[Budget, int]:
    """Returns the budget for a trial of these choices, and the bytes that it may hold in tensors.

    It gets what a takeover would hold on its way. If that is little, it gets its usual size. Both
    shrink as far as the GPU lacks room for the other things that it tries.

    weights: The spec of delta that it tries, or NONE.
    """
    if not facts.gradients.on_gpus:
        return USUAL, USUAL_BYTES
    room, largest = max(facts.gpu_room, gpu_bytes(facts, choices)), budget_for(facts, choices)
    ways = PLAIN, choices._replace(accumulation=NONE), Choices(BACKEND, weights, NONE)
    for budget in (one for one in _budgets(facts) if one <= largest):
        taken = max(_library_bytes(facts, one, budget) + shares_on_gpu(facts, one) for one in ways)
        if taken < room:
            break
    held = _buffer_bytes(facts, choices, budget) - _library_bytes(facts, choices, budget)
    size = min(max(min(held, budget.window), USUAL_BYTES), max(0, room - taken))
    return budget, int(size / (1 + _residual_bytes(facts, choices) / max(1, facts.gradients.size)))


def room_before_training(facts: Facts) -> float:
    """Returns what a model's weights may take of a GPU on which another model may be trained."""
    least = gpu_bytes(facts._replace(gpu_room=0), ONLY_WEIGHTS)
    return min(facts.gpu_room, max(facts.gpu_room / 4, least))


def assignments(choices: Choices, least: Choices) -> str:
    """Returns the assignments that turn on what `choices` have beyond `least`."""
    added = zip(VARIABLES, choices, least)
    return " ".join(f"{name}={value}" for name, value, had in added if value not in (had, BACKEND))


def lacks_gpu(facts: Facts, choices: Choices, least: Choices) -> bool:
    """Returns whether a GPU is too small for `choices`. `least` is as for shortage()."""
    return gpu_bytes(facts, choices) > max(facts.gpu_room, gpu_bytes(facts, least))


def shortage(facts: Facts, choices: Choices, least: Choices) -> str:
    """Returns which memory is too small for `choices`, or "" if they fit.

    For delta it is enough if a host has room for a part of the weights.

    least: What the user has set. It fits in any case, and so does what needs no more.
    """
    names, room = assignments(choices, least), facts.host_room
    if lacks_gpu(facts, choices, least):
        return (
            f"{names} would need {amount(gpu_bytes(facts, choices))} per GPU, but only "
            f"{amount(facts.gpu_room)} is available: TERSUM_AUTO uses at most 5 % of GPU memory "
            "for all models together"
        )
    if (size := host_bytes(facts, choices)) > max(room, host_bytes(facts, least)):
        words = f"{names} would need {amount(size)} of memory per host"
        if facts.is_integrated:
            return f"{words}, but the integrated GPU shares that memory"
        may_be_partial = choices.weights == DELTA != least.weights
        if not may_be_partial or served_fraction(facts, choices) < _LEAST_PART:
            return f"{words}, but only {amount(room)} is available"
    return ""


def fitting(facts: Facts, spec: str, fixed: Choices) -> list[Choices]:
    """Returns those of choices.offers() for which there is enough memory."""
    found = offers(facts, spec, fixed)
    return [one for one in found if not shortage(facts, one, found[0])]


def override(facts: Facts, choices: Choices, least: Choices) -> str:
    """Returns how to get `choices` although they exceed the room of a GPU, or "" if they do not."""
    if not lacks_gpu(facts, choices, least):
        return ""
    size = amount(gpu_bytes(facts, choices))
    return f"if each GPU has {size} to spare, add {assignments(choices, least)}"


def with_shares_on_gpu(facts: Facts, choices: Choices, fixed: Choices) -> Choices:
    """Returns the choices with those shares on the GPU that fit there, and that are not `fixed`.

    No buffer is made smaller for them.
    """
    budget = budget_for(facts, choices)
    for name, value, given in zip(Choices._fields, choices, fixed):
        if facts.gradients.on_gpus and value in _ON_GPU and not given:
            moved = choices._replace(**{name: _ON_GPU[value]})
            if gpu_bytes(facts, moved) <= facts.gpu_room and budget_for(facts, moved) == budget:
                choices = moved
    return choices


def advice(facts: Facts, choices: Choices, fixed: Choices) -> list[str]:
    """Returns for each share that TERSUM_AUTO keeps pinned how to move it to the GPU.

    It returns nothing if the backend keeps the gradients, which such a variable would change.
    """
    return [
        f"{name}={_ON_GPU[value]} would avoid PCIe copies, and use "
        f"{amount(share_bytes(facts, value))} more per GPU"
        for name, value, given in zip(VARIABLES, choices, fixed)
        if facts.gradients.on_gpus and value in _ON_GPU and not given
        if choices.compressor != BACKEND and copied_fraction(facts, choices) == 1
    ]
