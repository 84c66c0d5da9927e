"""Reads a module that has gone through fully_shard()."""

from __future__ import annotations

import torch.distributed as dist
from torch import Tensor

from ..base import Framework
from .private import sharded_units
from .units import is_gathered, is_sharded, units_in


class Fsdp2(Framework):
    """Reads a module of fully_shard()."""

    name, description, _label = "fsdp2", "a model of fully_shard()", "FSDP2"
    no_sync = "set_requires_gradient_sync(False)"
    has_sharded_parameters = takes_lossy_weights = resolves_rules = True
    refused_options = "clip", "check_every"
    wraps = staticmethod(is_sharded)

    def groups(self) -> list[dist.ProcessGroup]:
        units = units_in(self.model)
        shards = {shown: own for unit in units for shown, own in unit.sharded_parameters().items()}
        params = (shards.get(param, param) for param in self.model.parameters())
        meshes = [param.device_mesh for param in params if hasattr(param, "device_mesh")]
        return list(max(meshes, key=lambda mesh: mesh.size()).get_all_groups()) if meshes else []

    def sharded_parameters(self) -> dict[Tensor, Tensor]:
        units = sharded_units(self.model)
        return {shown: own for unit in units for shown, own in unit.sharded_parameters().items()}

    def shard_counts(self) -> list[int]:
        return [unit.shards for unit in sharded_units(self.model)]

    def is_gathered(self) -> bool:
        return any(map(is_gathered, sharded_units(self.model)))

    def reshard(self) -> None:
        self.model.reshard()
