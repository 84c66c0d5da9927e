"""Compares the replicas of a model across ranks by their hashes, and makes them identical."""

from __future__ import annotations

import ctypes
import json
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.nn import Module

from .._exchange import replicas as _judge
from .._tensors import array_of, as_real, digest_of, digests_of, store
from ._frameworks.fsdp1.private import is_flattened


def is_spread(tensor: torch.Tensor) -> bool:
    """Returns whether this is a DTensor, as fully_shard() and tensor parallelism make them."""
    return hasattr(tensor, "full_tensor")


def local(tensor: Any) -> torch.Tensor:
    """Returns this rank's shard of a DTensor without copying, and any other tensor as it is."""
    own: torch.Tensor = tensor.detach().to_local() if is_spread(tensor) else tensor
    return own


def has_flat_shards(model: Module) -> bool:
    """Returns whether FullyShardedDataParallel (FSDP1) is inside the model or around it."""
    return any(map(is_flattened, model.parameters()))


def require_whole(model: Module, caller: str) -> None:
    """Raises ValueError, naming `caller`, if FSDP or tensor parallelism has sharded the model."""
    if any(map(is_spread, model.parameters())) or has_flat_shards(model):
        raise ValueError(
            f"{caller} needs a full replica of the model on each rank, but this one is sharded: "
            "remove FSDP, or use fully_shard() with compress()"
        )


def on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor, or this rank's shard of a DTensor, detached and contiguous on the CPU.

    It copies only if needed. Complex numbers become pairs of real numbers.
    """
    return as_real(local(tensor)).cpu().contiguous()


def _bytes_of(host: torch.Tensor) -> torch.Tensor:
    """Returns a uint8 vector that views the memory of a contiguous tensor."""
    return host.as_strided((host.numel(),), (1,)).view(torch.uint8)


def are_equal(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Returns whether `one`, cast to the dtype of `other`, is bitwise identical to it.

    It compares hashes, so identical NaNs count as equal, and shapes are ignored. Of a DTensor, only
    this rank's shard is compared. If `other` is complex, pass torch.view_as_real() of it.
    """
    return digest_of(as_real(local(one)).to(other.dtype)) == digest_of(other)


def sample(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """Returns a vector with copies of roughly `count` evenly spaced elements of the tensor.

    A tensor with fewer elements is copied whole. Of a DTensor, only this rank's shard is sampled.
    """
    flat = as_real(local(tensor)).flatten()
    return flat[:: (len(flat) // count) | 1].clone()


def gather(communicator: Any, value: Any) -> list[Any]:
    """All-gathers a JSON-serializable value, and returns the values in rank order."""
    own = json.dumps(value).encode()
    lengths = (ctypes.c_int64 * communicator.size)()
    communicator.all_gather((ctypes.c_int64 * 1)(len(own)), lengths)
    texts = communicator.all_gather(own, bytearray(sum(lengths)), counts=list(lengths))
    starts = [sum(lengths[:rank]) for rank in range(communicator.size)]
    return [json.loads(texts[start : start + n]) for start, n in zip(starts, lengths)]


def require_alike(communicator: Any, named: Mapping[str, torch.Tensor]) -> None:
    """Raises ValueError on all ranks unless their tensors agree in order, name, shape and dtype.

    It is collective, and does not compare values.
    """
    own = [f"{name} ({t.dtype}, {list(t.shape)})" for name, t in named.items()]
    first, *others = gather(communicator, own)
    for rank, other in enumerate(others, 1):
        for ours, theirs in zip([*first, "no further tensor"], [*other, "no further tensor"]):
            if ours != theirs:
                raise ValueError(
                    f"rank 0 has {ours} where rank {rank} has {theirs}: all ranks need the same "
                    "model, and freeze, unfreeze or add the same parameters in the same step"
                )


def differences(communicator: Any, digests: Sequence[int | None]) -> dict[int, tuple[int, int]]:
    """Returns two ranks that differ for each index at which the ranks' digests do. Collective.

    digests: All ranks pass equally many. None leaves one to the other ranks.
    """
    rows = _judge.rows_of(digests, communicator.rank)
    table = (ctypes.c_int64 * len(rows))(*rows)
    if rows:
        communicator.all_reduce(table, op="max")
    return _judge.differences(list(table))


def require_equal(
    communicator: Any, named: Mapping[str, torch.Tensor], takes_part: bool = True
) -> None:
    """Raises RuntimeError on all ranks unless these parameters are bitwise identical. Collective.

    takes_part: False on a rank that has run out of inputs under join(), whose parameters lag.
    """
    own = digests_of(named.values()) if takes_part else [None] * len(named)
    for index, (first, second) in differences(communicator, own).items():
        raise RuntimeError(
            f"the replicas differ: {list(named)[index]} is not the same on rank {first} and rank "
            f"{second}. Look for code that changes it on some ranks only, or with a gradient that "
            "is not averaged."
        )


def differing(communicator: Any, named: Mapping[str, torch.Tensor]) -> list[str]:
    """Returns the names of the tensors whose hashed values differ between ranks. Collective.

    It leaves out those that a rank lacks or that differ in shape or dtype, and sparse, empty and
    meta tensors. Of a DTensor, each rank's own shard is compared.
    """
    own = {
        name: [str(tensor.dtype), list(tensor.shape)]
        for name, tensor in zip(named, map(local, named.values()))
        if tensor.layout == torch.strided and tensor.numel() and not tensor.is_meta
    }
    first, *others = gather(communicator, own)
    names = [name for name in first if all(other.get(name) == first[name] for other in others)]
    found = differences(communicator, digests_of(named[name] for name in names))
    return [names[index] for index in found]


def make_equal(
    communicator: Any, named: Mapping[str, torch.Tensor], average: bool = False, root: int = 0
) -> None:
    """Overwrites the tensors that differ between ranks with those of rank `root`. Collective.

    With `average`, floating-point and complex tensors get their mean over all ranks instead. It
    skips tensors that a rank lacks or that differ in shape or dtype, and sparse and meta tensors.
    """
    started = []
    for name in differing(communicator, named):
        host = on_host(named[name]).clone()
        if average and host.is_floating_point():
            work = communicator.all_reduce(array_of(host), op="average", async_op=True)
        else:
            work = communicator.broadcast(array_of(_bytes_of(host)), root, async_op=True)
        started.append((name, host, work))
    for name, host, work in started:
        work.wait()
        store(local(named[name]), host)
