"""The keys in the saved state of a sharded model. All values are tensors of bytes.

KEY is a module's name for its reduce-scatter, and has ":replicas" behind it for its all-reduce.

    KEY              the exchange of the packed parameters
    KEY:layout       a byte for each parameter: PACKED, ALONE, CARRIED
    KEY:owed         floats for the packed parameters: results that wait for a gradient, or with
                     CARRIED residuals of another mesh
    KEY:3            the exchange of parameter 3 alone
    KEY:3:owed       the residual of another mesh for that parameter, if it is not packed
    KEY:place        of the all-reduce only: a Place
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ...._torch_private import ShardedUnit

Parts = dict[str, Tensor]

PACKED, ALONE, CARRIED = 1, 2, 4


def pieces(whole: Tensor, members: Sequence[int], sizes: Sequence[int]) -> dict[int, Tensor]:
    """The views of a packed buffer's last dimension, by the indices of their parameters."""
    return dict(zip(members, whole.split_with_sizes([sizes[i] for i in members], dim=-1)))


def floats(saved: Tensor) -> Tensor:
    """A copy of saved bytes as what they are."""
    return saved.to("cpu", copy=True).view(torch.float32)


class Place(NamedTuple):
    """Of a rank in its mesh."""

    shard: int
    shards: int
    replicas: int

    @classmethod
    def of(cls, unit: ShardedUnit) -> Place:
        """This rank's."""
        return cls(unit.shard, unit.shards, unit.replicas)

    @classmethod
    def from_bytes(cls, saved: Tensor) -> Place:
        """Reads what to_bytes() gave."""
        return cls(*saved.to("cpu", copy=True).view(torch.int64).tolist())

    def to_bytes(self) -> Tensor:
        """For the state."""
        return torch.tensor(self, dtype=torch.int64, device="cpu").view(torch.uint8)


class Keys:
    """Of one collective of one module."""

    def __init__(self, name: str, is_scatter: bool) -> None:
        self._name, self._key = name, name if is_scatter else f"{name}:replicas"
        self.layout, self.place = f"{self._key}:layout", f"{self._key}:place"

    def exchange(self, index: int | None = None) -> str:
        """Of a parameter alone; None: of the packed ones."""
        return self._key if index is None else f"{self._key}:{index}"

    def owed(self, index: int | None = None) -> str:
        """Of a parameter alone; None: of the packed ones."""
        return f"{self.exchange(index)}:owed"

    def read_layout(self, state: Parts, unit: ShardedUnit) -> list[int]:
        """ValueError unless it has a byte for each parameter of `unit`."""
        layout: list[int] = state[self.layout].tolist()
        if len(layout) != len(unit.sizes):
            raise ValueError(
                f"module '{self._name}' had {len(layout)} parameters when the state was saved, and "
                f"has {len(unit.sizes)} now: call fully_shard() for the same modules"
            )
        return layout
