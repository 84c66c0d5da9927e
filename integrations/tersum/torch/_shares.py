"""Lists what keeps a share in pinned memory for a model, so that it can be moved to the GPU."""

from __future__ import annotations

import weakref
from typing import Protocol

from ._counters import Counters


class Keeper(Protocol):
    """The interface of the copies of weights="delta", and of the sums of local accumulation."""

    option: str  # "weights" or "accumulation"

    def pinned_bytes(self) -> int:
        """Returns the size of this rank's share, or 0 if that does not lie in pinned memory."""

    def move_to_gpu(self) -> None:
        """Keeps the share in GPU memory from now on. Call it on all ranks, between passes."""


_keepers: weakref.WeakKeyDictionary[Counters, list[weakref.ref[Keeper]]]
_keepers = weakref.WeakKeyDictionary()


def add(counters: Counters, keeper: Keeper) -> None:
    """Notes a keeper of the model that has these counters. It keeps neither of them alive."""
    _keepers.setdefault(counters, []).append(weakref.ref(keeper))


def keepers_of(counters: Counters, option: str) -> list[Keeper]:
    """Returns the model's keepers for "weights" or "accumulation", in the order of creation."""
    living = (reference() for reference in _keepers.get(counters, ()))
    return [one for one in living if one is not None and one.option == option]
