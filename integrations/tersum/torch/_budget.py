"""Says how much of a GPU Tersum may hold for a model, beside what the framework holds.

No size here grows with the model, and none changes a result. All ranks of a model have the same.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch


class Budget(NamedTuple):
    """The limits of one model's buffers, in bytes."""

    window: float = 256 << 20  # for gradients in flight that the framework would have freed
    ahead: float = 200 << 20  # for weights that are gathered early
    slice_bytes: int = 0  # of the library's slices, and of the rounds of delta; 0 is the default
    credit_bytes: int = 0  # of the slices in flight; 0 is the default
    copied: float = 1  # For delta, a host keeps a copy of at most this fraction of the weights.

    def fitting(self, planned: Mapping[str, int]) -> dict[str, int]:
        """Returns those of these weights that get a copy. Both have their bytes, by name.

        Large ones come first, so that small ones fill the rest. FSDP's root comes last, since it
        is gathered half as often.
        """
        room, kept = round(self.copied * sum(planned.values())), set()
        for name in sorted(planned, key=lambda one: (one == "root", -planned[one])):
            if planned[name] <= room:
                room -= planned[name]
                kept.add(name)
        return {name: size for name, size in planned.items() if name in kept}

    @property
    def scratch(self) -> int:
        """The bytes that are hashed or added at a time. Eight divides it."""
        return int(min(max(self.ahead / 8, 1 << 16), 16 << 20)) // 8 * 8


USUAL, ON_CPUS = Budget(), Budget(window=math.inf)
# TERSUM_AUTO enters a smaller budget here before it sets up a model for which there is little room.
budgets: weakref.WeakKeyDictionary[Any, Budget] = weakref.WeakKeyDictionary()


def budget_of(model: Any, device: torch.device) -> Budget:
    """Returns the budget of a model that computes on `device`. A CPU's window has no limit."""
    if model in budgets:
        return budgets[model]
    return ON_CPUS if device.type == "cpu" else USUAL
