"""Finds out for TERSUM_AUTO what fits into host memory and GPU memory."""

from __future__ import annotations

import ctypes
from typing import Any

import torch

from ..._communicator import _DELTA_PLACES
from ..._library import get
from .. import _groups
from .._errors import translated
from .choices import NONE, Choices
from .hardware import Survey
from .sizes import GradientSizes, WeightSizes

# Before the peak is known, only this fraction of a GPU's memory is taken, and only for buffers.
_UNSEEN = 0.048
_MARGIN = 0.1  # This fraction of a GPU's memory stays free when a share is moved there.
# The bytes of buffers on a GPU: where the GPUs of a host hand each other gradients, if they are on
# one host or on several; where they hand each other weights; and at most for slices in flight.
_ONE_HOST_OUTBOX, _OUTBOX, _DELTA_ROUNDS, _SLICES = 384 << 20, 96 << 20, 143_000_000, 200 << 20


def host_room(backend: _groups.Backend) -> int:
    """Returns the bytes that each host may keep for delta and local accumulation. Collective."""
    with translated():
        arguments = ctypes.c_uint64, _DELTA_PLACES["host"], 0
        return int(get("share_room", backend.communicator.handle, *arguments))


def host_bytes(gradients: GradientSizes, weights: WeightSizes, hosts: int) -> tuple[int, int]:
    """Returns the bytes that a host keeps for delta, and for local accumulation."""
    return weights.size, 4 * gradients.elements * (hosts - 1) // hosts


def buffer_bytes(gradients: GradientSizes, survey: Survey, choices: Choices) -> int:
    """Returns an upper estimate of the memory that these choices take on a GPU, without shares."""
    if choices.is_plain or not gradients.on_gpus:
        return 0
    size = min(6 * gradients.elements + (1 << 20), _SLICES)
    if survey.link is None:
        return size + _ONE_HOST_OUTBOX
    if survey.ranks_on_host > 1:
        size += _OUTBOX * (1 + (choices.accumulation != NONE))
        size += _DELTA_ROUNDS * (choices.weights != NONE)
    return size


class Gpu:
    """Watches the memory of this rank's GPU."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module: Any = torch.cuda if device.type == "cuda" else torch.accelerator
        self._peak = 0
        self._total = self._free_and_total()[1]

    def _free_and_total(self) -> tuple[int, int]:
        """Returns the free and the total bytes, as the driver counts them."""
        name = "mem_get_info" if self._module is torch.cuda else "get_memory_info"
        free, total = getattr(self._module, name)(self._device)
        return int(free), int(total)

    def sample(self) -> None:
        """Notes PyTorch's peak so far, which the program may reset at any time."""
        self._peak = max(self._peak, self._module.max_memory_reserved(self._device))

    def room_at_peak(self) -> int:
        """Returns the bytes that are free at the highest peak so far."""
        self.sample()
        reserved = self._module.memory_reserved(self._device)
        return max(0, int(self._free_and_total()[0] - (self._peak - reserved)))

    def room_for_buffers(self, has_seen_peak: bool) -> int:
        """Returns the bytes that buffers may take."""
        room = self.room_at_peak()
        return int(0.8 * room if has_seen_peak else min(_UNSEEN * self._total, 0.8 * room))

    def room_for_shares(self) -> int:
        """Returns the bytes that shares may take: half of what the peak and the margin leave."""
        return max(0, int(self.room_at_peak() - _MARGIN * self._total) // 2)
