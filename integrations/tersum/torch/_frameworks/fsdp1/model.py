"""Reads a model that FullyShardedDataParallel has wrapped."""

from __future__ import annotations

import sys

import torch.distributed as dist
from torch import Tensor

from ...._names import without_wrappers
from ..base import Framework
from .private import original_parameters, replica_group


def is_fsdp1(module: object) -> bool:
    """Returns whether this is a FullyShardedDataParallel."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return fsdp is not None and isinstance(module, fsdp.FullyShardedDataParallel)


class Fsdp1(Framework):
    """Reads a FullyShardedDataParallel."""

    name, description, _label = "fsdp1", "a FullyShardedDataParallel", "FSDP1"
    refused_options = "clip", "check_every"
    wraps = staticmethod(is_fsdp1)

    def groups(self) -> list[dist.ProcessGroup]:
        return [group for group in (self.model.process_group, replica_group(self.model)) if group]

    def parameter_names(self) -> dict[Tensor, str]:
        named = original_parameters(self.model)
        return {param: without_wrappers(name) for param, name in named.items()}

    def exchanged_name(self, name: str) -> str:
        return without_wrappers(name)
