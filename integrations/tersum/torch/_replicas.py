"""Replicas of a model, as sync() and parameter_server() need them."""

from __future__ import annotations

import ctypes
import gc
import json
import sys
import zlib
from collections.abc import Mapping
from typing import Any

import torch
from torch.nn import Module

from .._tensors import array_of, as_real, store


def wrappers_around(model: Module, kind: type[Module]) -> list[Any]:
    """The modules of this kind that share parameters with `model`, inside it or around it.

    A module does not know what holds it, and frameworks hand out the inner one.
    """
    kinds = [kind]
    for known in kinds:
        kinds.extend(known.__subclasses__())
    own = set(model.parameters())
    found = [one for one in gc.get_referrers(*kinds) if type(one) in kinds]
    found += [one for one in model.modules() if isinstance(one, kind) and one not in found]
    return [one for one in found if "module" in dir(one) and not own.isdisjoint(one.parameters())]


def is_spread(tensor: torch.Tensor) -> bool:
    """Whether it is a DTensor, as fully_shard() and tensor parallelism make them."""
    return hasattr(tensor, "full_tensor")


def local(tensor: Any) -> torch.Tensor:
    """This rank's part of a DTensor, in the same memory; any other tensor as it is."""
    own: torch.Tensor = tensor.detach().to_local() if is_spread(tensor) else tensor
    return own


def has_flat_shards(model: Module) -> bool:
    """Whether the older FullyShardedDataParallel is inside the model or around it."""
    fsdp = sys.modules.get("torch.distributed.fsdp")  # importing it takes a second
    return fsdp is not None and bool(wrappers_around(model, fsdp.FullyShardedDataParallel))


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


def digest(tensor: torch.Tensor) -> int:
    """A hash of the tensor's bits."""
    host = on_host(tensor)
    return zlib.crc32((ctypes.c_char * host.nbytes).from_address(host.data_ptr()))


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
