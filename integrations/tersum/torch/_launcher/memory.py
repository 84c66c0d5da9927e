"""Finds out for TERSUM_AUTO what fits into host memory and GPU memory."""

from __future__ import annotations

import collections
import ctypes
import math
import os
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from ..._communicator import _DELTA_PLACES
from ..._library import get
from .. import _groups
from .._agreement import written_out
from .._budget import USUAL, Budget
from .._counters import _own_host, amount, duration
from .._errors import translated
from .._gradients.local import LOCAL, LOCAL_ON_GPU
from .._gradients.rules import Choice
from .._weights import DELTA, DELTA_ON_GPU
from . import optimizer_state
from .choices import BACKEND, NONE, ONLY_WEIGHTS, PLAIN, VARIABLES, Choices, Facts, pcie_seconds

# Any later step may need 95 % of a GPU. The rest of the 5 % is for the allocators' rounding.
_OF_GPU = 0.048
_MOST_BUFFERS = 1e9  # Between hosts, one model's buffers take no more of any GPU.
_HALVINGS = 6  # The smallest budget has slices of 256 KiB.
_OF_OPTIMIZER = 12  # the bytes that an optimizer may make for each parameter in its first step
_OF_LATER_OPTIMIZER = 16  # One that does not exist yet may copy the parameters, too.
_LEAST_PART = 0.1  # A smaller part of a share is not worth the user's trouble.
_ON_GPU = {DELTA: DELTA_ON_GPU, LOCAL: LOCAL_ON_GPU}
# tests/simgpu/test_memory_bound.py holds the following numbers against measurements.
_MIB = 1 << 20
_ON_ONE_HOST, _ON_SEVERAL = (32 * _MIB, 256 * _MIB), (16 * _MIB, 64 * _MIB)  # slice and credit
_MOST_CREDIT = 256 * _MIB  # for which an outbox has room
_IN_FLIGHT, _PAGES = 7, 8 * _MIB  # an element's fp32 value and payloads; what the pool rounds up
# Beyond so many hosts, each further one adds bytes for each element of the slices being decoded.
_FEW_HOSTS, _PAYLOADS = 8, 1.2
_RESIDUALS = 16  # for an element and for its sum; a momentum doubles that
_QUEUES = 64 * _MIB  # for each GPU of a single host, where kernels exchange without an outbox
_ROUNDS = 8.6  # of delta are in flight, with their masks. Each has a slice, or 1 MiB for each host.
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


def host_room(models: Sequence[Any], backends: list[_groups.Backend], to_train: float = 0) -> float:
    """Returns the bytes that each host may keep for delta and local accumulation. Collective.

    That is half of what will be free once the optimizers on the CPU have made their state.

    models: All wrapped models of this process.
    to_train: For so many elements, this rank may get an optimizer that does not exist yet.
    """
    if os.environ.get("TERSUM_DELTA_BYTES"):  # The user has set the budget, and a part is enough.
        return math.inf
    with translated():
        arguments = ctypes.c_uint64, _DELTA_PLACES["host"], 0
        half = min(get("share_room", one.communicator.handle, *arguments) for one in backends)
    own = _OF_OPTIMIZER * optimizer_state.stateless_elements_on_cpu(*models)
    own = max(own, int(_OF_LATER_OPTIMIZER * to_train))
    ranks = _groups.gather(backends, [_own_host(), own, half])
    to_come: collections.Counter[str] = collections.Counter()
    for host, size, _ in ranks:
        to_come[host] += size
    return float(max(0, min(one[2] for one in ranks) - max(to_come.values()) / 2))


def share_bytes(facts: Facts, value: str) -> int:
    """Returns the bytes that a host keeps for this value of weights= or accumulation=."""
    if facts.weights is None:
        return 0
    if value.startswith(DELTA):
        return facts.weights.size
    hosts = facts.hosts
    return 4 * facts.gradients.elements * (hosts - 1) // hosts if value.startswith(LOCAL) else 0


def host_bytes(facts: Facts, choices: Choices) -> int:
    """Returns the memory that the shares of these choices take on a host."""
    return sum(share_bytes(facts, value) for value in choices[1:])


def _library_bytes(facts: Facts, choices: Choices, budget: Budget) -> float:
    """Returns the bytes of a GPU that the library takes for buffers. They stay until the end."""
    gradients, is_one_host = facts.gradients, facts.hosts == 1
    usual = _ON_ONE_HOST if is_one_host else _ON_SEVERAL
    slice_bytes = budget.slice_bytes or gradients.slice_bytes or usual[0]
    credit = budget.credit_bytes or gradients.credit_bytes or usual[1]
    size: float = _PAGES
    if choices.weights != NONE and not is_one_host and facts.ranks_on_host > 1:
        parts = math.ceil(facts.ranks / facts.fewest_ranks_on_host)
        size += _ROUNDS * max(min(slice_bytes, usual[0]), parts * _MIB)
    if choices.compressor == BACKEND or not gradients.size:
        return size
    size += _IN_FLIGHT * min(1, (credit + slice_bytes) / gradients.size) * gradients.elements
    payloads = _PAYLOADS * max(0, facts.hosts - _FEW_HOSTS)
    size += payloads * min(1, slice_bytes / gradients.size) * gradients.elements
    outbox = 1.5 * min(credit, _MOST_CREDIT)  # where the GPUs of a host hand each other gradients
    if is_one_host:  # There only all-reduces go from GPU to GPU.
        all_reduces = gradients.is_all_reduced or not gradients.is_scattered
        return size + max(outbox, _QUEUES * facts.ranks_on_host) * all_reduces
    return size + outbox * (facts.ranks_on_host > 1)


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
    return min(gradients.held_locally, most) + min(share_bytes(facts, LOCAL), 2 * budget.scratch)


def _keeps_state(choices: Choices) -> bool:
    """Returns whether the compressor of these choices keeps residuals or other state."""
    return choices.compressor != BACKEND and Choice(choices.compressor, ";").can_keep_state


def _buffer_bytes(facts: Facts, choices: Choices, budget: Budget) -> float:
    """Returns the bytes of a GPU that hold gradients and weights on their way."""
    held = _held_gradients(facts, choices, budget)
    if choices.weights != NONE:  # The forward pass needs these, and the backward pass the others.
        early = _HASHING * budget.scratch if facts.is_deepspeed else budget.ahead + budget.scratch
        held = max(held, min(share_bytes(facts, DELTA), early))
    return held + _library_bytes(facts, choices, budget)


def _residual_bytes(facts: Facts, choices: Choices) -> int:
    """Returns the bytes of a GPU that the compressor's state takes."""
    if not _keeps_state(choices):
        return 0
    has_momentum = "momentum" in written_out(choices.compressor)
    return _RESIDUALS * facts.gradients.elements * (2 if has_momentum else 1)


def shares_on_gpu(facts: Facts, choices: Choices) -> float:
    """Returns the bytes of a GPU that the shares take which these choices put there."""
    shares = sum(share_bytes(facts, one) for one in choices[1:] if one in _ON_GPU.values())
    return shares / facts.fewest_ranks_on_host


def _budgets(facts: Facts) -> Iterator[Budget]:
    """Yields the usual budget, and then halves it. A size that the user has set stays as it is."""
    yield USUAL
    gradients, usual = facts.gradients, _ON_ONE_HOST if facts.hosts == 1 else _ON_SEVERAL
    for shift in range(1, _HALVINGS + 1):
        yield Budget(
            USUAL.window / 2**shift,
            USUAL.ahead / 2**shift,
            0 if gradients.slice_bytes else usual[0] >> shift,
            0 if gradients.credit_bytes else usual[1] >> shift,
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


def gpu_bytes(facts: Facts, choices: Choices) -> int:
    """Returns the most memory that a GPU holds with these choices, beyond that of the plain job."""
    if choices == PLAIN or not facts.gradients.on_gpus:
        return 0
    buffers = _buffer_bytes(facts, choices, budget_for(facts, choices))
    return int(buffers + _residual_bytes(facts, choices) + shares_on_gpu(facts, choices))


def room_before_training(facts: Facts) -> float:
    """Returns what a model's weights may take of a GPU on which another model may be trained."""
    least = gpu_bytes(facts._replace(gpu_room=0), ONLY_WEIGHTS)
    return min(facts.gpu_room, max(facts.gpu_room / 4, least))


def _variables(choices: Choices, least: Choices) -> str:
    """Returns the assignments that turn on what `choices` have beyond `least`."""
    added = zip(VARIABLES, choices, least)
    return " ".join(f"{name}={value}" for name, value, had in added if value not in (had, BACKEND))


def lacks_gpu(facts: Facts, choices: Choices, least: Choices) -> bool:
    """Returns whether a GPU is too small for `choices`. `least` is as for shortage()."""
    return gpu_bytes(facts, choices) > max(facts.gpu_room, gpu_bytes(facts, least))


def shortage(facts: Facts, choices: Choices, least: Choices) -> str:
    """Returns which memory is too small for `choices`, or "" if they fit.

    least: What the user has set. It fits in any case, and so does what needs no more.
    """
    names, room = _variables(choices, least), facts.host_room
    if lacks_gpu(facts, choices, least):
        return (
            f"{names} would need {amount(gpu_bytes(facts, choices))} of a GPU, and only "
            f"{amount(facts.gpu_room)} are sure to stay free: TERSUM_AUTO takes at most 5 % for "
            "all models together"
        )
    if (size := host_bytes(facts, choices)) > max(room, host_bytes(facts, least)):
        words = f"{names} would need {amount(size)} on a host, which has {amount(room)} for it"
        if room >= _LEAST_PART * size:
            words += f". With TERSUM_DELTA_BYTES={int(room)} it serves the modules that fit"
        return words
    return ""


def override(facts: Facts, choices: Choices, least: Choices) -> str:
    """Returns how to get `choices` although they exceed the room of a GPU, or "" if they do not."""
    if not lacks_gpu(facts, choices, least):
        return ""
    size = amount(gpu_bytes(facts, choices))
    return f"if each GPU has {size} to spare, add {_variables(choices, least)}"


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
    """Returns for each share that TERSUM_AUTO keeps pinned what its place on the GPU would gain.

    It returns nothing if the backend keeps the gradients, which such a variable would change.
    """
    return [
        f"{name}={_ON_GPU[value]} would spare each step about "
        f"{duration(pcie_seconds(facts, value))} of copies over PCIe, if each GPU has "
        f"{amount(share_bytes(facts, value) / facts.fewest_ranks_on_host)} more to spare"
        for name, value, given in zip(VARIABLES, choices, fixed)
        if facts.gradients.on_gpus and value in _ON_GPU and not given
        if choices.compressor != BACKEND
    ]
