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
from .._agreement import written_out
from .._counters import _own_host, amount, duration
from .._errors import translated
from .._gradients.local import LOCAL, LOCAL_ON_GPU
from .._gradients.rules import Choice
from .._weights import DELTA, DELTA_ON_GPU, ahead
from . import optimizer_state
from .choices import NONE, PLAIN, VARIABLES, Choices, Facts, pcie_seconds

# Any later step may need 95 % of a GPU. The rest of the 5 % is for the allocators' rounding.
_OF_GPU = 0.048
_OF_OPTIMIZER = 12  # the bytes that an optimizer may make for each parameter in its first step
_ON_GPU = {DELTA: DELTA_ON_GPU, LOCAL: LOCAL_ON_GPU}
# tests/simgpu/test_memory_bound.py holds the following numbers against measurements.
_MIB = 1 << 20
_ON_ONE_HOST, _ON_SEVERAL = (32 * _MIB, 256 * _MIB), (16 * _MIB, 64 * _MIB)  # slice and credit
_MOST_CREDIT = 256 * _MIB  # for which an outbox has room
_IN_FLIGHT, _PAGES = 7, 8 * _MIB  # an element's fp32 value and payloads; what the pool rounds up
_RESIDUALS = 16  # for an element and for its sum; a momentum doubles that
_QUEUES = 64 * _MIB  # for each GPU of a single host, where kernels exchange without an outbox
_ROUNDS = 8.6  # of delta are in flight, with their masks. Each has a slice, or 1 MiB for each host.
_CHUNKS = 32 * _MIB  # of pinned sums are on their way
_AHEAD, _OF_ZERO = ahead.MOST_BYTES + 16 * _MIB, 64 * _MIB  # what delta holds beside the framework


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


def _library_bytes(facts: Facts, choices: Choices) -> float:
    """Returns the bytes of a GPU that the library takes for buffers. They stay until the end."""
    gradients, is_one_host = facts.gradients, facts.hosts == 1
    usual = _ON_ONE_HOST if is_one_host else _ON_SEVERAL
    slice_bytes, credit = gradients.slice_bytes or usual[0], gradients.credit_bytes or usual[1]
    in_flight = min(1, (credit + slice_bytes) / max(1, gradients.size)) * gradients.elements
    size = _IN_FLIGHT * in_flight + _PAGES
    outbox = 1.5 * min(credit, _MOST_CREDIT)  # where the GPUs of a host hand each other gradients
    if is_one_host:  # There only all-reduces go from GPU to GPU.
        all_reduces = gradients.is_all_reduced or not gradients.is_scattered
        return size + max(outbox, _QUEUES * facts.ranks_on_host) * all_reduces
    if facts.ranks_on_host == 1:
        return size
    if choices.weights != NONE:
        parts = math.ceil(facts.ranks / facts.fewest_ranks_on_host)
        size += _ROUNDS * max(min(slice_bytes, usual[0]), parts * _MIB)
    return size + outbox


def gpu_bytes(facts: Facts, choices: Choices) -> int:
    """Returns the most memory that a GPU holds with these choices, beyond that of the plain job."""
    gradients = facts.gradients
    if choices == PLAIN or not gradients.on_gpus:
        return 0
    held = gradients.held
    if choices.accumulation != NONE:
        held = gradients.held_locally + min(share_bytes(facts, LOCAL), _CHUNKS)
    if choices.weights != NONE:  # The forward pass needs these, and the backward pass the others.
        early = _OF_ZERO if facts.is_deepspeed else _AHEAD
        held = max(held, min(share_bytes(facts, DELTA), early))
    size = held + _library_bytes(facts, choices)
    if Choice(choices.compressor, ";").can_keep_state:
        has_momentum = "momentum" in written_out(choices.compressor)
        size += _RESIDUALS * gradients.elements * (2 if has_momentum else 1)
    shares = sum(share_bytes(facts, one) for one in choices[1:] if one in _ON_GPU.values())
    return int(size + shares / facts.fewest_ranks_on_host)


def shortage(facts: Facts, choices: Choices, least: Choices) -> str:
    """Returns which memory is too small for `choices`, or "" if they fit.

    least: What the user has set. It fits in any case, and so does what needs no more.
    """
    added = zip(VARIABLES, choices, least)
    names = " ".join(f"{name}={value}" for name, value, given in added if value != given)
    if (size := gpu_bytes(facts, choices)) > max(facts.gpu_room, gpu_bytes(facts, least)):
        words = (
            f"{names} would need {amount(size)} of a GPU, and only {amount(facts.gpu_room)} "
            "are sure to stay free: TERSUM_AUTO takes at most 5 %"
        )
        if facts.is_deepspeed and facts.gradients.held > size / 4:
            words += ". With ZeRO 2 or 3 and a smaller reduce_bucket_size it needs less"
        return words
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
        f"{amount(share_bytes(facts, value) / facts.fewest_ranks_on_host)} more to spare"
        for name, value, given in zip(VARIABLES, choices, fixed)
        if facts.gradients.on_gpus and value in _ON_GPU and not given
    ]
