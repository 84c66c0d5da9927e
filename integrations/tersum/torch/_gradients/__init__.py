"""compress(), overlap() and their counters and state, for DDP, FSDP and DeepSpeed."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any, TypeVar

from torch.nn.parallel import DistributedDataParallel

from ... import _unused
from .._elastic import job_of
from .._groups import backend_of
from .._wrappers import (
    is_data_parallel,
    is_deepspeed,
    is_fsdp1,
    is_sharded,
    unwrap_model,
    unwrap_optimizer,
)
from . import fsdp1, zero
from . import state as _state
from .ddp import Gradients
from .exchange import Choice
from .forward import Hook
from .optimizer import attach
from .shards import Shards

# Pickled models name Hook as a member of this module.
__all__ = [
    "Hook",
    "backend_of",
    "compress",
    "load_state_dict",
    "overlap",
    "state_dict",
    "statistics",
]

_Optimizer = TypeVar("_Optimizer")
# Gradients, Shards or Partitions
_exchanges: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()


def _refuse(kind: str, **options: Any) -> None:
    for name, value in options.items():
        if value is not None:
            has_own = name in ("scaler", "clip") and kind != "an elastic job"
            own = ". Tersum follows its own" if has_own else ""
            raise ValueError(f"compress() takes no {name}= for {kind}: leave it out{own}")


def _check_model(model: Any, weights: str) -> None:
    if not is_data_parallel(model):
        raise ValueError(
            f"{type(model).__name__} is neither a DistributedDataParallel nor sharded with "
            "fully_shard(), FullyShardedDataParallel or DeepSpeed: wrap the model in one of them "
            "first, or call tersum.torch.elastic() first"
        )
    if model in _exchanges:
        raise ValueError("compress() has been called for this model")
    if weights and not is_sharded(model):
        raise ValueError(
            f"weights= is for models of fully_shard(): leave it out for a {type(model).__name__}"
        )


def compress(
    model: Any,
    compressor: str | Mapping[str, str] = "",
    rules: Mapping[str, str] | None = None,
    *,
    optimizer: Any = None,
    scaler: Any = None,
    clip: float | None = None,
    keep_memory: bool = True,
    check_every: int | None = None,
    weights: str = "",
) -> None:
    """Averages the gradients of `model` with Tersum's exchange. Call it on all ranks.

    model: a DistributedDataParallel, a FullyShardedDataParallel, a DeepSpeedEngine, a module that
        has gone through fully_shard(), or a wrapper of one. Its process group may be of any
        backend. Or the model of elastic().
    compressor: a spec like "preset:lean"; empty: as TERSUM_COMPRESSOR says, or dense.
    rules: specs by name of parameter, {"*.bias": "none"}; they beat `compressor`. With
        fully_shard() the names are those of the modules that it was called for.
    optimizer: one, or a list. Compressors that send very little work better if they know the
        momentum of SGD. Adam gets a warning if too little is sent for it.
    scaler: a GradScaler. What is left over for the next step follows its scale.
    clip: the longest gradient of a parameter. Each rank shortens its own to clip / sqrt(ranks)
        before it is compressed.
    keep_memory: has no effect. DDP's buckets keep the memory of gradients.
    check_every: compares hashes of the replicas every so many steps. A RuntimeError names the first
        parameter that differs.
    weights: for fully_shard() only: a spec like "qint:bits=8" for the all-gathers of weights;
        empty: as TERSUM_TORCH_WEIGHTS says, or dense.
    """
    if clip is not None and not clip > 0:
        raise ValueError(f"clip={clip} is no length: take a positive number, or None")
    if check_every is not None and not (isinstance(check_every, int) and check_every > 0):
        raise ValueError(f"check_every={check_every!r}: take a positive number of steps, or None")
    if isinstance(compressor, Mapping):
        rules = {**compressor, **(rules or {})}
        compressor = ""
    choice = Choice(compressor, "; ".join(f"{name}={spec}" for name, spec in (rules or {}).items()))
    if job := job_of(model):
        _refuse("an elastic job", scaler=scaler, clip=clip, weights=weights or None)
        job._compress(*choice, check_every)
        return
    model = unwrap_model(model)
    _check_model(model, weights)
    if isinstance(model, DistributedDataParallel):
        given = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
        optimizers = [unwrap_optimizer(one) for one in given if one is not None]
        _exchanges[model] = Gradients(model, choice, optimizers, scaler, clip, check_every)
    elif is_deepspeed(model):
        _refuse("a DeepSpeedEngine", scaler=scaler, clip=clip, check_every=check_every)
        _exchanges[model] = zero.attach(model, choice)
    elif is_fsdp1(model):
        _refuse("a FullyShardedDataParallel", clip=clip, check_every=check_every)
        _exchanges[model] = fsdp1.attach(model, choice, scaler)
    elif scaler is None and clip is None and check_every is None:
        _exchanges[model] = Shards(model, choice, weights)
    else:
        raise ValueError(
            "compress() works with neither scaler= nor clip= nor check_every= for models of "
            "fully_shard(): leave them out"
        )
    _unused.note_exchange(compressor, rules)


def exchange_of(model: Any) -> Any:
    """What compress() has made for this model."""
    if job_of(model):
        raise ValueError("an elastic job saves no residuals: save the model and the optimizer")
    model = unwrap_model(model)
    if model not in _exchanges:
        raise ValueError("tersum.torch.compress() has not been called for this model")
    return _exchanges[model]


def statistics(model: Any) -> dict[str, int]:
    """Counters of this rank. Waits for gradients in flight.

    steps: backward passes whose gradients were exchanged.
    sent_bytes: what this rank has sent of gradients and sharded weights, compressed or not.
    dense_bytes: what it would have sent without compress().
    bypassed_bytes: the part of both that no compressor gets, such as sparse gradients.
    link_sent_bytes, link_dense_bytes: the parts of both that go to other hosts. Compare these where
        hosts have several ranks: inside a host gradients are added up dense.
    """
    if job := job_of(model):
        return {**job._native.statistics(), "bypassed_bytes": 0}
    counters: dict[str, int] = exchange_of(model).statistics()
    return counters


def state_dict(model: Any, all_ranks: bool = False) -> dict[str, Any]:
    """What compression has left over for later steps. Call it on all ranks, between steps.

    Each rank has its own: save all of them, as torch.distributed.checkpoint does. With
    all_ranks=True every rank gets the state of all, so one file is enough.
    """
    return _state.save(exchange_of(model), all_ranks)


def load_state_dict(model: Any, state: Any) -> None:
    """Restores what state_dict() gave, by names of parameters. Call it on all ranks.

    state: this rank's; or that of all ranks, as state_dict(all_ranks=True) or a list of all ranks'
        states. The latter also serve another number of ranks.
    """
    _state.load(exchange_of(model), state)


def overlap(optimizer: _Optimizer, model: Any) -> _Optimizer:
    """Lets optimizer.step() return at once, with the same results. Returns the optimizer.

    The next forward pass updates each layer when it comes to it, and only then needs its gradient.
    Whoever reads a parameter or a gradient earlier waits for it. Gradients that a step has used are
    cleared at the next forward pass, also without zero_grad().

    model: a DistributedDataParallel, for which compress() may have been called. It may have several
        optimizers, with overlap() or without.
    """
    model = unwrap_model(model)
    if not isinstance(model, DistributedDataParallel):
        raise ValueError(f"overlap() needs a DistributedDataParallel, not a {type(model).__name__}")
    inner = unwrap_optimizer(optimizer)
    if model not in _exchanges:
        compress(model, optimizer=inner)
    gradients = _exchanges[model]
    assert isinstance(gradients, Gradients)
    attach(inner, optimizer, gradients.overlapped())
    return optimizer
