"""Defines the keys in the saved state of a fully_shard() model. All values are uint8 tensors.

KEY is the module's name for its reduce-scatter, with the suffix ":replicas" for its all-reduce.

    KEY              the saved exchange of the packed parameters, or of their first pack
    KEY:pack1        that of the second pack
    KEY:cuts         JSON with the parameters of each run of each pack; absent for a single run
    KEY:layout       a byte for each parameter: PACKED, ALONE, CARRIED
    KEY:owed         floats for the packed parameters: results that wait for a gradient, or with
                     CARRIED residuals of another mesh
    KEY:3            the exchange of parameter 3 alone
    KEY:3:owed       the residual of another mesh for that parameter, if it is not packed
    KEY:place        a Place, which only the all-reduce saves
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .cuts import Pack, Run
from .private import ShardedUnit

Parts = dict[str, Tensor]

PACKED, ALONE, CARRIED = 1, 2, 4


def pieces(whole: Tensor, members: Sequence[int], sizes: Sequence[int]) -> dict[int, Tensor]:
    """Splits `whole` along its last dimension, and returns the views by parameter index.

    members: The indices of the parameters that lie side by side in `whole`, in that order.
    sizes: The number of elements in one shard of each of the module's parameters, by index.
    """
    return dict(zip(members, whole.split_with_sizes([sizes[i] for i in members], dim=-1)))


def floats(saved: Tensor) -> Tensor:
    """Returns a CPU copy of saved bytes, viewed as float32."""
    return saved.to("cpu", copy=True).view(torch.float32)


def run_names(name: str, packs: list[Pack]) -> list[dict[str, Run]]:
    """Names the vectors of the module `name`, and returns a dict of them for each pack.

    A pack is a list of runs, and a run lists the indices of the parameters in one vector. A
    module's only run has the module's name, or "root" if that is empty. With several runs, each
    name gets a colon and the run's first index appended.
    """
    name = name or "root"
    if sum(map(len, packs)) == 1:
        return [{name: packs[0][0]}]
    return [{f"{name}:{run[0]}": run for run in pack} for pack in packs]


class Place(NamedTuple):
    """A rank's shard index, and the numbers of shards and replicas in its mesh."""

    shard: int
    shards: int
    replicas: int

    @classmethod
    def of(cls, unit: ShardedUnit) -> Place:
        """Returns this rank's place in the unit's mesh."""
        return cls(unit.shard, unit.shards, unit.replicas)

    @classmethod
    def from_bytes(cls, saved: Tensor) -> Place:
        """Reads what to_bytes() returned."""
        return cls(*saved.to("cpu", copy=True).view(torch.int64).tolist())

    def to_bytes(self) -> Tensor:
        """Serializes the place as a uint8 tensor."""
        return torch.tensor(self, dtype=torch.int64, device="cpu").view(torch.uint8)


class Keys:
    """Builds the keys of the saved state of one fully_shard() module's gradient collective.

    A pack is a group of parameters that share an exchange. It is a list of runs, each of which
    lists the indices of the parameters in one vector.
    """

    def __init__(self, name: str, is_scatter: bool) -> None:
        """Takes the module's name. `is_scatter` selects its reduce-scatter, else its all-reduce."""
        self._name, self._key = name, name if is_scatter else f"{name}:replicas"
        self.layout, self.place = f"{self._key}:layout", f"{self._key}:place"

    def exchange(self, index: int | None = None) -> str:
        """Returns the key of the exchange that parameter `index` has to itself.

        For None, it returns the key of the first pack, the first group of parameters that share
        one.
        """
        return self._key if index is None else f"{self._key}:{index}"

    def pack(self, number: int) -> str:
        """Returns the key of the exchange that the parameters of pack `number` share, from 0 on."""
        return f"{self._key}:pack{number}" if number else self._key

    def write_packs(self, packs: list[Pack]) -> Parts:
        """Returns a state dict entry that records how the parameters are grouped, as JSON.

        The dict is empty if they form at most one vector, which read_packs() assumes by default.
        """
        if sum(map(len, packs)) <= 1:
            return {}
        text = bytearray(json.dumps(packs).encode())
        return {f"{self._key}:cuts": torch.frombuffer(text, dtype=torch.uint8).clone()}

    def read_packs(self, state: Parts, packed: list[int]) -> list[Pack]:
        """Returns the grouping of the parameters that write_packs() has recorded in `state`.

        Without such an entry, the parameter indices `packed` form one pack with one run. If
        `packed` is empty too, there is no pack.
        """
        if (text := state.get(f"{self._key}:cuts")) is None:
            return [[packed]] if packed else []
        packs: list[Pack] = json.loads(bytes(text.tolist()))
        return packs

    def pending(self, index: int | None = None) -> str:
        """Returns the key of the saved values that wait to be added to a later gradient.

        index: A parameter outside the shared exchanges (packs), or None for all those in them.
        """
        return f"{self.exchange(index)}:owed"

    def read_layout(self, state: Parts, unit: ShardedUnit) -> list[int]:
        """Returns each parameter's saved flags, a combination of PACKED, ALONE and CARRIED.

        Raises ValueError if `unit` has another number of parameters than the state.
        """
        layout: list[int] = state[self.layout].tolist()
        if len(layout) != len(unit.sizes):
            raise ValueError(
                f"module '{self._name}' had {len(layout)} parameters when the state was saved, and "
                f"has {len(unit.sizes)} now: call fully_shard() for the same modules"
            )
        return layout
