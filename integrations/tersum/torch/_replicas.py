"""Compares the replicas of a model across ranks by their hashes, and makes them identical."""

from __future__ import annotations

import ctypes
import functools
import json
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch.nn import Module

from .._tensors import array_of, as_real, store
from .._torch_private import is_flattened

_WORDS = {1: torch.uint8, 2: torch.int16}  # wider elements are cut into int32
_ROWS = 1024  # the rows that are widened to int64 at a time
_COLUMNS = 4099  # a prime, so that a matrix's rows begin in different columns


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


@functools.cache
def _weights(device: torch.device) -> torch.Tensor:
    """Returns the vector of int64 multipliers that _hash() uses, cached for each device.

    They are random, but the same on all ranks and devices. They are odd, so that no bit is lost.
    """
    generator = torch.Generator().manual_seed(0)
    return (torch.randint(1 << 62, (_COLUMNS,), generator=generator, device="cpu") * 2 + 1).to(
        device
    )


def _hash(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a hash of the tensor's bits, as an int64 scalar on its device.

    For a DTensor it covers only this rank's shard. The bits are read as integers and summed in
    columns, which needs one pass and little memory. The hash is a weighted sum of the columns.
    """
    flat = as_real(local(tensor)).resolve_neg().contiguous()
    words = flat.as_strided((flat.numel(),), (1,)).view(_WORDS.get(flat.itemsize, torch.int32))
    if len(words) > _COLUMNS:
        rest = len(words) % _COLUMNS
        first, *others = (rows.sum(0) for rows in words[rest:].view(-1, _COLUMNS).split(_ROWS))
        first[:rest] += words[:rest]
        words = sum(others, first)
    return (words * _weights(words.device)[: len(words)]).sum()


def start_digests(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Returns digests() as scalars on the tensors' devices, without waiting for a GPU."""
    return list(map(_hash, tensors))


def digests(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Returns a hash of each tensor's bits, or of those of this rank's shard for a DTensor.

    The hashes do not depend on the device. If all tensors are on one GPU, the call synchronizes
    with it only once.
    """
    hashes = start_digests(tensors)
    if len({one.device for one in hashes}) == 1:
        return list(torch.stack(hashes).tolist())
    return list(map(int, hashes))


def digest(tensor: torch.Tensor) -> int:
    """Returns a hash of the tensor's bits, or of those of this rank's shard for a DTensor."""
    return int(_hash(tensor))


def are_equal(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Returns whether `one`, cast to the dtype of `other`, is bitwise identical to it.

    It compares hashes, so identical NaNs count as equal, and shapes are ignored. Of a DTensor, only
    this rank's shard is compared. If `other` is complex, pass torch.view_as_real() of it.
    """
    return digest(as_real(local(one)).to(other.dtype)) == digest(other)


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


def differing(communicator: Any, named: Mapping[str, torch.Tensor]) -> list[str]:
    """Returns the names of the tensors whose hashed values differ between ranks. Collective.

    It leaves out those that a rank lacks or that differ in shape or dtype, and sparse, empty and
    meta tensors. Of a DTensor, each rank's own shard is compared.
    """
    own = {
        name: [str(tensor.dtype), list(tensor.shape), digest(tensor)]
        for name, tensor in zip(named, map(local, named.values()))
        if tensor.layout == torch.strided and tensor.numel() and not tensor.is_meta
    }
    first, *others = gather(communicator, own)
    return [
        name
        for name, entry in first.items()
        if all(other.get(name, [])[:2] == entry[:2] for other in others)
        and any(other[name] != entry for other in others)
    ]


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
