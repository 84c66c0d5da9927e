"""Finds out, without touching a model, whether Tersum could set it up and change no result."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ... import _devices, _torch_private
from .. import _deepspeed
from .._gradients import fsdp1, shards, tap
from .._gradients.parallel import outside_of
from .._private_fsdp import require_collectives
from .._wrappers import is_deepspeed, is_fsdp1


def tensor_parallel_groups(model: Any) -> list[dist.ProcessGroup]:
    """Returns the groups that connect a DDP model's ranks with those that hold its other parts."""
    if not isinstance(model, DistributedDataParallel):
        return []
    return [dimension.group for dimension in outside_of(model).dimensions]


def require_no_own_hook(model: Any) -> None:
    """Raises ValueError if the program has given a DDP model a hook that Tersum cannot replace."""
    if not isinstance(model, DistributedDataParallel) or model.mixed_precision is not None:
        return
    if tap.switch_of(model) is not None:
        return
    if tap.communicate not in _torch_private.communication_hooks(model):  # A pickle may list it.
        if name := _torch_private.name_of_communication_hook(model):
            raise ValueError(f"DDP has the communication hook {name}, and allows only one")


def _refuse_own_collectives(model: Any) -> None:
    """Raises ValueError if the program has replaced a collective of fully_shard()."""
    require_collectives()
    for unit in shards.units_in(model):
        collectives = [unit.all_gather, unit.reduce_scatter]
        if unit.replicas > 1:
            collectives.append(unit.all_reduce)
        for one in collectives:
            if not getattr(one, "__module__", "").startswith(("torch.", "tersum.")):
                name = getattr(one, "__name__", type(one).__name__)
                raise ValueError(f"the program has given fully_shard() its own collective {name}")


def refuse_unsupported(model: Any) -> None:
    """Raises ValueError if Tersum does not support this wrapped model. It does not communicate."""
    if is_deepspeed(model):
        _deepspeed.refuse_unsupported(model)
    elif isinstance(model, DistributedDataParallel):
        tap.refuse_unsupported(model)
    elif is_fsdp1(model):
        fsdp1.refuse_unsupported(model)
    else:
        _refuse_own_collectives(model)
    for parameter in tap.all_parameters(model):
        _devices.check_device(parameter)
        if torch.version.hip and not parameter.is_cpu:
            raise ValueError("Tersum supports CPUs and NVIDIA's GPUs, but not those of ROCm")
