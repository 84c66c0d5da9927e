"""Replicas of a model, and the hash by which ranks compare them."""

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
_ROWS = 1024  # that are widened at a time
_COLUMNS = 4099  # a prime, so that a matrix's rows begin in different ones


def is_spread(tensor: torch.Tensor) -> bool:
    """Whether it is a DTensor, as fully_shard() and tensor parallelism make them."""
    return hasattr(tensor, "full_tensor")


def local(tensor: Any) -> torch.Tensor:
    """This rank's part of a DTensor, in the same memory; any other tensor as it is."""
    own: torch.Tensor = tensor.detach().to_local() if is_spread(tensor) else tensor
    return own


def has_flat_shards(model: Module) -> bool:
    """Whether the older FullyShardedDataParallel is inside the model or around it."""
    return any(map(is_flattened, model.parameters()))


def require_whole(model: Module, caller: str) -> None:
    """ValueError if FSDP or tensor parallelism has spread the parameters over ranks."""
    if any(map(is_spread, model.parameters())) or has_flat_shards(model):
        raise ValueError(
            f"{caller} keeps whole models together, and the parameters of this one are spread "
            "over ranks: leave FSDP out, or use fully_shard() with compress()"
        )


def on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Real, contiguous and in host memory: the tensor or this rank's part of it, or a copy."""
    return as_real(local(tensor)).cpu().contiguous()


def _bytes_of(host: torch.Tensor) -> torch.Tensor:
    return host.as_strided((host.numel(),), (1,)).view(torch.uint8)


@functools.cache
def _weights(device: torch.device) -> torch.Tensor:
    """Odd, so that no bit is lost."""
    generator = torch.Generator().manual_seed(0)
    return (torch.randint(1 << 62, (_COLUMNS,), generator=generator, device="cpu") * 2 + 1).to(
        device
    )


def _hash(tensor: torch.Tensor) -> torch.Tensor:
    """The bits are added up in columns, which takes one pass and little memory; those by weight."""
    flat = as_real(local(tensor)).resolve_neg().contiguous()
    words = flat.as_strided((flat.numel(),), (1,)).view(_WORDS.get(flat.itemsize, torch.int32))
    if len(words) > _COLUMNS:
        rest = len(words) % _COLUMNS
        first, *others = (rows.sum(0) for rows in words[rest:].view(-1, _COLUMNS).split(_ROWS))
        first[:rest] += words[:rest]
        words = sum(others, first)
    return (words * _weights(words.device)[: len(words)]).sum()


def digests(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Hashes of their bits, the same on any device. One that has all is waited for once."""
    hashes = list(map(_hash, tensors))
    if len({one.device for one in hashes}) == 1:
        return list(torch.stack(hashes).tolist())
    return list(map(int, hashes))


def digest(tensor: torch.Tensor) -> int:
    """digests() of one."""
    return int(_hash(tensor))


def are_equal(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Whether they have the same bits, NaN included, once `one` has the type of `other`."""
    return digest(as_real(local(one)).to(other.dtype)) == digest(other)


def sample(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """A copy of about so many elements, from all over this rank's part of the tensor."""
    flat = as_real(local(tensor)).flatten()
    return flat[:: (len(flat) // count) | 1].clone()


def gather(communicator: Any, value: Any) -> list[Any]:
    """The values of all ranks, as JSON carries them."""
    own = json.dumps(value).encode()
    lengths = (ctypes.c_int64 * communicator.size)()
    communicator.all_gather((ctypes.c_int64 * 1)(len(own)), lengths)
    texts = communicator.all_gather(own, bytearray(sum(lengths)), counts=list(lengths))
    starts = [sum(lengths[:rank]) for rank in range(communicator.size)]
    return [json.loads(texts[start : start + n]) for start, n in zip(starts, lengths)]


def require_alike(communicator: Any, named: Mapping[str, torch.Tensor]) -> None:
    """ValueError on all ranks unless they name the same parameters, of one shape and type."""
    own = [f"{name} ({t.dtype}, {list(t.shape)})" for name, t in named.items()]
    first, *others = gather(communicator, own)
    for rank, other in enumerate(others, 1):
        for ours, theirs in zip([*first, "no more"], [*other, "no more"]):
            if ours != theirs:
                raise ValueError(
                    f"rank 0 has {ours} where rank {rank} has {theirs}: all ranks need the same "
                    "model, and freeze, unfreeze or add the same parameters in the same step"
                )


def differing(communicator: Any, named: Mapping[str, torch.Tensor]) -> list[str]:
    """The tensors whose values differ between ranks. Those that differ in shape are left out."""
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
    """Gives all ranks the tensors of `root`; with `average` the mean of those that are floats."""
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
