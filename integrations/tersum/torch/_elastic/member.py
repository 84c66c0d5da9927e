"""Groups the ranks that form one member of an elastic job: one process, or a DDP's or FSDP's."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module

from ... import _devices
from ..._model_sync import takes
from ..._tensors import as_real
from .. import _groups
from .._frameworks import framework_of, reshard
from .._replicas import has_flat_shards, is_spread, local

_BUCKET_BYTES = 1 << 25  # of an all-gather inside the member
_ON_ANY_GPU = "diloco:offload=none"  # a sync method that works on the GPU if the build can


def _group_of_shards(model: Module) -> dist.ProcessGroup | None:
    """Returns the process group of a fully_shard() model: its mesh's, or with HSDP the default one.

    Raises ValueError unless fully_shard() alone has sharded all trained parameters, over one mesh.
    An HSDP mesh must also span all ranks.
    """
    parameters: dict[str, Any] = dict(model.named_parameters())
    for name, parameter in parameters.items():
        if parameter.requires_grad and not is_spread(parameter):
            raise ValueError(f"elastic() cannot train {name}, which FSDP ignores: shard it")
    mesh, *others = {one.device_mesh for one in parameters.values() if is_spread(one)}
    placements = {one.placements[:-1] for one in parameters.values() if is_spread(one)}
    if others or any(not one.is_replicate() for outer in placements for one in outer):
        raise ValueError(
            "elastic() needs a model that fully_shard() has sharded over a single device mesh: "
            "use a model without tensor parallelism or other meshes"
        )
    if mesh.ndim > 1 and mesh.size() != dist.get_world_size():
        raise ValueError(
            "in an elastic job an HSDP mesh must span all ranks of the default process group: "
            "start each member with its own torchrun"
        )
    group: dist.ProcessGroup | None = mesh.get_group() if mesh.ndim == 1 else dist.group.WORLD
    return group


def _group_of(model: Module) -> dist.ProcessGroup | None:
    """Returns the process group of a DDP or fully_shard() model, or None for a plain model.

    Raises ValueError for DeepSpeed, FullyShardedDataParallel, tensor parallelism and models that
    are only partly sharded.
    """
    framework = framework_of(model)
    if framework.is_replicated:
        return framework.groups()[0]
    if framework.owns_step or has_flat_shards(model):
        kind = "DeepSpeed" if framework.owns_step else "FullyShardedDataParallel"
        raise ValueError(
            f"elastic() does not support {kind}: use fully_shard(), DDP or a plain model"
        )
    if framework.has_sharded_parameters:
        return _group_of_shards(model)
    if any(map(is_spread, model.parameters())):
        raise ValueError(
            "elastic() cannot tell which ranks hold the other shards of this model's DTensors: "
            "call fully_shard() on the root module too, and remove any tensor parallelism"
        )
    return None


class Member:
    """The ranks that join and leave an elastic job together: one process, or a DDP's or FSDP's.

    It has collectives among these ranks. Each rank owns a part of every tensor: its shard under
    FSDP, and some rows under DDP. It exchanges that part with the same rank of the other members,
    so only one copy leaves the member.
    """

    def __init__(self, model: Module) -> None:
        """Finds the ranks of the model's process group, and connects them. Collective.

        It also reshards an FSDP model. Raises ValueError unless the model is plain, in DDP, or
        sharded by fully_shard() alone.
        """
        framework = framework_of(model)
        self.model, self.is_sharded = model, framework.has_sharded_parameters
        self.is_ddp = framework.is_replicated
        self.module: Module = framework.module
        self.kind = "DDP" if self.is_ddp else "FSDP" if self.is_sharded else "a plain model"
        self.reshard()
        self._group = _group_of(model)
        self.rank, self.size = (self._group.rank(), self._group.size()) if self._group else (0, 1)
        self.backends = [_groups.backend_of(self._group).apart()] if self.size > 1 else []

    def reshard(self) -> None:
        """Frees the unsharded parameters that FSDP keeps after a forward pass without backward."""
        if self.is_sharded:
            reshard(self.model)

    def device_for(self, method: str = _ON_ANY_GPU) -> torch.device:
        """Returns the device on which to average the model: its GPU if possible, else the CPU.

        It is the GPU if all trained parameters are on the same one, and `method`, a spec for
        sync(), can run there. The default `method` can whenever the library supports GPUs.
        """
        devices = {one.device for one in self.module.parameters() if one.requires_grad}
        is_one_gpu = len(devices) == 1 and _devices.is_gpu(*devices) and takes(method)[0]
        return devices.pop() if is_one_gpu else torch.device("cpu")

    def part(self, tensor: Tensor) -> Tensor:
        """Returns a view of the part of `tensor` that this rank exchanges with other members.

        That is its share of the rows under DDP, its local shard under FSDP, and otherwise the whole
        tensor. Complex numbers are viewed as real pairs.
        """
        own = as_real(local(tensor))
        return self._rows(own)[self.rank] if self.is_ddp else own

    def _rows(self, whole: Tensor) -> Sequence[Tensor]:
        """Splits a tensor along its first dimension into one view for each rank of the member."""
        return (whole if whole.dim() else whole.view(1)).tensor_split(self.size)

    def gather_rows(self, tensors: Sequence[Tensor]) -> None:
        """Fills each tensor's other rows from the ranks that own them, in place. Collective.

        Each rank contributes the rows that part() returns. The tensors must not be complex. It does
        nothing unless the model is a DDP of several ranks.
        """
        for bucket in _buckets(tensors) if self.is_ddp and self.size > 1 else ():
            parts = list(zip(*map(self._rows, bucket)))  # by rank; the first has the most
            own = torch.cat([one.reshape(-1) for one in parts[self.rank]])
            largest = sum(one.numel() for one in parts[0])
            gathered = own.new_empty(self.size, largest)
            padded = torch.cat([own, own.new_zeros(largest - len(own))])
            dist.all_gather(list(gathered), padded, self._group)
            for flat, theirs in zip(gathered, parts):
                sizes = [one.numel() for one in theirs]
                for values, one in zip(flat[: sum(sizes)].split(sizes), theirs):
                    one.copy_(values.view(one.shape))

    def any(self, flag: bool) -> bool:
        """Returns whether `flag` is true on any rank of the member. Collective."""
        if not self.backends:
            return flag
        count = torch.tensor([int(flag)], device="cpu")
        _groups.all_reduce(self.backends[0], count)
        return bool(count)

    def gather_ints(self, own: int) -> list[int]:
        """Returns the integer `own` of each rank of the member, in rank order. Collective."""
        return _groups.all_gather_json(self.backends[0], own) if self.backends else [own]

    def broadcast(self, data: Tensor) -> None:
        """Overwrites `data` with that of the member's first rank. Collective."""
        if self.backends:
            _groups.broadcast(self.backends[0], data)

    def gather(self, data: Tensor) -> list[Tensor]:
        """Returns the uint8 CPU vector `data` of each rank of the member, in order. Collective.

        The vectors may differ in length.
        """
        return _groups.all_gather_bytes(self.backends[0], data) if self.backends else [data]


def _buckets(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yields the tensors in order, in lists that end at a change of dtype or on reaching 32 MiB."""
    bucket: list[Tensor] = []
    size = 0
    for one in tensors:
        if bucket and (size >= _BUCKET_BYTES or one.dtype != bucket[0].dtype):
            yield bucket
            bucket, size = [], 0
        bucket.append(one)
        size += one.nbytes
    if bucket:
        yield bucket
