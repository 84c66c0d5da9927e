"""Finds out for TERSUM_AUTO what fits into host memory and GPU memory."""

from __future__ import annotations

import collections
import ctypes
import math
import os
from typing import Any

import torch

from ..._communicator import _DELTA_PLACES
from ..._library import get
from .. import _groups
from .._counters import _own_host, amount
from .._errors import translated
from .._gradients.local import LOCAL, LOCAL_ON_GPU
from .._gradients.rules import Choice
from .._weights import DELTA, DELTA_ON_GPU
from . import optimizer_state
from .choices import NONE, PLAIN, VARIABLES, Choices, Facts, pcie_seconds
from .link_times import duration

# Any later step may need 95 % of a GPU. The rest of the 5 % is for the allocators' rounding.
_OF_GPU = 0.048
_OF_OPTIMIZER = 12  # the bytes that an optimizer may make for each parameter in its first step
_ON_GPU = {DELTA: DELTA_ON_GPU, LOCAL: LOCAL_ON_GPU}
# The bytes of buffers on a GPU: where the GPUs of a host hand each other gradients, if they are on
# one host or on several; where they hand each other weights; and at most for slices in flight.
_ONE_HOST_OUTBOX, _OUTBOX, _DELTA_ROUNDS, _SLICES = 384 << 20, 96 << 20, 143_000_000, 200 << 20


def gpu_room(device: torch.device | None) -> float:
    """Returns the bytes that Tersum may take of this GPU, for all models together."""
    if device is None:
        return math.inf
    read: Any = torch.cuda.mem_get_info if device.type == "cuda" else None
    free, total = (read or torch.accelerator.get_memory_info)(device)
    return float(min(_OF_GPU * total, 0.8 * free))


def host_room(model: Any, backends: list[_groups.Backend]) -> float:
    """Returns the bytes that each host may keep for delta and local accumulation. Collective.

    That is half of what will be free once the optimizers on the CPU have made their state.
    """
    if os.environ.get("TERSUM_DELTA_BYTES"):  # The user has set the budget, and a part is enough.
        return math.inf
    with translated():
        arguments = ctypes.c_uint64, _DELTA_PLACES["host"], 0
        half = min(get("share_room", one.communicator.handle, *arguments) for one in backends)
    own = _OF_OPTIMIZER * optimizer_state.stateless_elements_on_cpu(model)
    ranks = _groups.gather(backends, [_own_host(), own, half])
    to_come: collections.Counter[str] = collections.Counter()
    for host, size, _ in ranks:
        to_come[host] += size
    return float(max(0, min(one[2] for one in ranks) - max(to_come.values()) / 2))


def _share_bytes(facts: Facts, value: str) -> int:
    """Returns the bytes that a host keeps for this value of weights= or accumulation=."""
    if facts.weights is None:
        return 0
    if value.startswith(DELTA):
        return facts.weights.size
    hosts = facts.link.hosts
    return 4 * facts.gradients.elements * (hosts - 1) // hosts if value.startswith(LOCAL) else 0


def host_bytes(facts: Facts, choices: Choices) -> int:
    """Returns the memory that the shares of these choices take on a host."""
    return sum(_share_bytes(facts, value) for value in choices[1:])


def gpu_bytes(facts: Facts, choices: Choices) -> int:
    """Returns an upper estimate of the memory that these choices take on a GPU."""
    gradients = facts.gradients
    if choices == PLAIN or not gradients.on_gpus:
        return 0
    size = min(6 * gradients.elements + (1 << 20), _SLICES)
    if Choice(choices.compressor, ";").can_keep_state:
        size += 12 * gradients.elements
    if facts.link.hosts == 1:
        return size + _ONE_HOST_OUTBOX
    if facts.ranks_on_host > 1:
        size += _OUTBOX if choices.accumulation == NONE else 2 * _OUTBOX
        size += 0 if choices.weights == NONE else _DELTA_ROUNDS
    shares = sum(_share_bytes(facts, one) for one in choices[1:] if one in _ON_GPU.values())
    return size + shares // facts.fewest_ranks_on_host


def shortage(facts: Facts, choices: Choices, least: Choices) -> str:
    """Returns which memory is too small for `choices`, or "" if they fit.

    least: What the user has set. It fits in any case, and so does what needs no more.
    """
    added = zip(VARIABLES, choices, least)
    names = " ".join(f"{name}={value}" for name, value, given in added if value != given)
    if (size := gpu_bytes(facts, choices)) > max(facts.gpu_room, gpu_bytes(facts, least)):
        return (
            f"{names} would need {amount(size)} of a GPU, and only {amount(facts.gpu_room)} "
            "are sure to stay free: TERSUM_AUTO takes at most 5 %"
        )
    if (size := host_bytes(facts, choices)) > max(facts.host_room, host_bytes(facts, least)):
        return (
            f"{names} would need {amount(size)} on a host, which has {amount(facts.host_room)} for "
            "it; with TERSUM_DELTA_BYTES it takes a part"
        )
    return ""


def with_shares_on_gpu(facts: Facts, choices: Choices, fixed: Choices) -> Choices:
    """Returns the choices with those shares on the GPU that fit there, and that are not `fixed`."""
    for name, value, given in zip(Choices._fields, choices, fixed):
        if facts.gradients.on_gpus and value in _ON_GPU and not given:
            moved = choices._replace(**{name: _ON_GPU[value]})
            if gpu_bytes(facts, moved) <= facts.gpu_room:
                choices = moved
    return choices


def advice(facts: Facts, choices: Choices, fixed: Choices) -> list[str]:
    """Returns for each share that TERSUM_AUTO keeps pinned what its place on the GPU would gain."""
    return [
        f"{name}={_ON_GPU[value]} would spare each step about "
        f"{duration(pcie_seconds(facts, value))} of copies over PCIe, if each GPU has "
        f"{amount(_share_bytes(facts, value) / facts.fewest_ranks_on_host)} more to spare"
        for name, value, given in zip(VARIABLES, choices, fixed)
        if facts.gradients.on_gpus and value in _ON_GPU and not given
    ]
