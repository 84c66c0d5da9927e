"""compress(), overlap() and their counters and state, for DDP, FSDP and DeepSpeed."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any, TypeVar

import torch.distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from ... import _unused
from .._elastic import job_of
from .._groups import backend_of
from .._wrappers import (
    is_data_parallel,
    is_deepspeed,
    is_fsdp1,
    is_sharded,
    left_off,
    refuse_tensor_parallelism_alone,
    unwrap_model,
    unwrap_optimizer,
    wrapped_in,
)
from . import elastic, fsdp1, untrained, zero
from . import rules as _rules
from .ddp import Gradients
from .elastic import ElasticReducer
from .exchange import Choice
from .forward import Hook
from .optimizer import attach
from .reducer import Reducer, Source
from .shards import Shards
from .tap import hidden_parameters
from .weights import DELTA, delta_spec_of, spec_of

# Pickled models name Hook as a member of this module.
__all__ = [
    "Hook",
    "Reducer",
    "backend_of",
    "compress",
    "load_state_dict",
    "overlap",
    "state_dict",
    "statistics",
]

_Optimizer = TypeVar("_Optimizer")
_reducers: weakref.WeakKeyDictionary[Any, Reducer] = weakref.WeakKeyDictionary()
_ever_compressed: weakref.WeakSet[Any] = weakref.WeakSet()


def _refuse(kind: str, **options: Any) -> None:
    for name, value in options.items():
        if value is not None:
            has_own = name in ("scaler", "clip")
            own = ". Tersum follows its own" if has_own else ""
            raise ValueError(f"compress() takes no {name}= for {kind}: leave it out{own}")


def _check_model(model: Any, weights: str) -> None:
    if not is_data_parallel(model):
        if parts := wrapped_in(model):
            raise ValueError(
                f"{type(model).__name__} is not wrapped itself, and has more parameters than its "
                f"part '{next(iter(parts))}': call compress() for each wrapped part"
            )
        refuse_tensor_parallelism_alone(model)
        raise ValueError(
            f"{type(model).__name__} is neither a DistributedDataParallel nor sharded with "
            "fully_shard(), FullyShardedDataParallel or DeepSpeed: wrap the model in one of them "
            "before compress(), or call tersum.torch.elastic() first"
        )
    if is_compressed(model) and _reducers[model]._is_attached:
        raise ValueError(
            "the launcher or an adapter has compressed this model already: call compress() before "
            "the first forward pass and without an adapter, or leave it out"
        )
    if is_compressed(model):
        raise ValueError(
            "compress() has been called for this model, perhaps by overlap(): call it before "
            "overlap(), or close() what it has returned"
        )
    kind = type(model).__name__
    if weights and isinstance(model, DistributedDataParallel):
        raise ValueError(f"weights= is for models of FSDP or DeepSpeed: leave it out for a {kind}")
    if weights and not is_sharded(model) and spec_of(weights) != delta_spec_of(weights):
        raise ValueError(
            f'weights="{weights}" is for models of fully_shard(): a {kind} takes "{DELTA}"'
        )


def groups_of(model: Any) -> list[dist.ProcessGroup]:
    """One after the other they reach the model's ranks. In a pipeline these are not all ranks."""
    if is_sharded(model):
        for module in filter(is_sharded, model.modules()):
            module.reshard()
        meshes = [p.device_mesh for p in model.parameters() if hasattr(p, "device_mesh")]
        return list(max(meshes, key=lambda mesh: mesh.size()).get_all_groups()) if meshes else []
    if is_fsdp1(model):
        return [group for group in (model.process_group, fsdp1.replica_group(model)) if group]
    return [] if is_deepspeed(model) else [model.process_group]


def _source_of_sharded(model: Any, choice: Choice | None, scaler: Any, weights: str) -> Source:
    """Without a choice it has only the all-gathers of weights. Collective."""
    if is_deepspeed(model):
        choice = choice or Choice("none", ";")  # an engine that does not train has no gradients
        return zero.attach(model, choice, delta_spec_of(weights))
    if is_fsdp1(model):
        return fsdp1.attach(model, choice, scaler, weights)
    return Shards(model, choice, weights)


def gather_weights(model: Any, weights: str) -> untrained.Gatherer:
    """Takes over the all-gathers of a sharded model, until compress() is called. Collective."""
    untrained.release(model)
    return untrained.Gatherer(model, _source_of_sharded(model, None, None, weights), weights)


def _names_for_rules(model: Any, choice: Choice) -> dict[str, list[str]]:
    if not _rules.rules_of(choice):
        return {}
    hidden = hidden_parameters(model) if isinstance(model, DistributedDataParallel) else {}
    names = {name: _rules.aliases(model, name) for name in hidden.values()}
    return {**names, **_rules.parameter_names(model)}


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
    follow: bool = True,
) -> Reducer:
    """Averages the gradients of `model` with Tersum's exchange. Call it on all ranks.

    model: a DistributedDataParallel, a FullyShardedDataParallel, a DeepSpeedEngine, a module that
        has gone through fully_shard(), or a wrapper of one. Its process group may be of any
        backend. Or the model of elastic().
    compressor: a spec like "preset:lean"; empty: as TERSUM_COMPRESSOR says, or dense.
    rules: specs by name of parameter, {"*.bias": "none"}; they beat `compressor`. With
        fully_shard() they may also name the modules that it was called for.
    optimizer: one, or a list. Compressors that send very little work better if they know the
        momentum of SGD. Adam gets a warning if too little is sent for it.
    scaler: a GradScaler. What is left over for the next step follows its scale.
    clip: the longest gradient of a parameter. Each rank shortens its own to clip / sqrt(ranks)
        before it is compressed.
    keep_memory: has no effect. DDP's buckets keep the memory of gradients.
    check_every: compares hashes of the replicas every so many steps. A RuntimeError names the first
        parameter that differs.
    weights: how sharded models gather their weights. "delta" sends only what has changed, without
        loss. It keeps each host's copy of the weights in pinned memory, and "delta:share=gpu" keeps
        it on the GPUs. fully_shard() also takes a spec like "qint:bits=8". Empty: as
        TERSUM_TORCH_WEIGHTS says, or dense.
    follow: residuals follow clip_grad_norm_(), any GradScaler, and a rollback of model and
        optimizer. False leaves these alone and patches nothing, as version 0.1.0 did.

    The result has state_dict(), load_state_dict(), statistics() and close().
    """
    if not isinstance(compressor, (str, Mapping)) or not isinstance(rules or {}, Mapping):
        raise TypeError(
            'compress() takes a spec like "preset:lean" and then rules like {"*.bias": "none"}, '
            f"not a {type(compressor).__name__} and a {type(rules).__name__}"
        )
    if clip is not None and not clip > 0:
        raise ValueError(f"clip={clip} is no length: take a positive number, or None")
    if check_every is not None and not (isinstance(check_every, int) and check_every > 0):
        raise ValueError(f"check_every={check_every!r}: take a positive number of steps, or None")
    if isinstance(compressor, Mapping):
        rules = {**compressor, **(rules or {})}
        compressor = ""
    choice = Choice(compressor, "; ".join(f"{name}={spec}" for name, spec in (rules or {}).items()))
    if not (scaler is None or hasattr(scaler, "get_scale") or is_deepspeed(unwrap_model(model))):
        raise TypeError(f"scaler={scaler!r}: pass the GradScaler itself")
    given = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    optimizers = [one for one in given if one is not None]
    untrained.release(model)
    if job := job_of(model):
        if job._member.is_sharded:
            _refuse("a model of fully_shard()", clip=clip)
        elif weights:
            raise ValueError(
                f"weights= is for members of fully_shard(): leave it out for {job._member.kind}"
            )
        spec = spec_of(weights) if job._member.is_sharded else ""
        gradients = elastic.attach(job, choice, bool(optimizers), clip, check_every)
        return ElasticReducer(job, gradients, scaler, follow, spec)
    model = unwrap_model(model)
    _check_model(model, weights)
    source: Source
    names = _names_for_rules(model, choice)
    by_name = choice if is_sharded(model) else _rules.for_aliases(choice, names)
    if isinstance(model, DistributedDataParallel):
        optimizers = list(map(unwrap_optimizer, optimizers))
        source = Gradients(model, by_name, optimizers, scaler, clip, check_every, follow)
        if model in left_off:
            left_off.discard(model)
            model.require_backward_grad_sync = model.require_forward_param_sync = True
    else:
        if is_deepspeed(model):
            _refuse("a DeepSpeedEngine", scaler=scaler, clip=clip, check_every=check_every)
        kind = "a FullyShardedDataParallel" if is_fsdp1(model) else "a model of fully_shard()"
        _refuse(kind, clip=clip, check_every=check_every)
        source = _source_of_sharded(model, by_name, scaler, weights)
    _unused.note_exchange(compressor, rules)
    backends = [] if choice.is_dense else list(map(backend_of, groups_of(model)))
    ranks = [one.rank() for one in (*backends, *getattr(source, "backends_beside", ()))]
    is_first = not any(ranks if backends else [dist.get_rank()])
    if names and is_first and any(one.requires_grad for one in model.parameters()):
        _rules.report_unmatched(model, choice, names)
    reducer = _reducers[model] = Reducer(model, source, backends)
    _ever_compressed.add(untrained.module_of(model))
    reducer._follow(optimizers, scaler, watches=follow and not choice.is_dense)
    return reducer


def is_compressed(model: Any) -> bool:
    """Whether a DDP, FSDP or DeepSpeed model has a reducer that is not closed."""
    return model in _reducers and not _reducers[model].is_closed


def has_had_reducer(model: Any) -> bool:
    """Whether compress() was called for this model, or for another engine of the same module."""
    return untrained.module_of(model) in _ever_compressed


def reducer_of(model: Any) -> Reducer:
    """What compress() has returned for this model."""
    if job := job_of(model):
        return job._reducer or ElasticReducer(job)
    model = unwrap_model(model)
    if model not in _reducers:
        raise ValueError("tersum.torch.compress() has not been called for this model")
    return _reducers[model]


def statistics(model: Any) -> dict[str, int]:
    """statistics() of the model's reducer, also of one that the launcher has made."""
    is_module = isinstance(model, Module)
    gatherer = untrained.gatherer_of(unwrap_model(model)) if is_module else None
    return (gatherer or reducer_of(model)).statistics()


def state_dict(model: Any, all_ranks: bool = False) -> dict[str, Any]:
    """state_dict() of the model's reducer. It has no key for clipping until that has happened."""
    return reducer_of(model)._state_dict(all_ranks, has_fixed_keys=False)


def load_state_dict(model: Any, state: Any) -> None:
    """load_state_dict() of the model's reducer."""
    reducer_of(model).load_state_dict(state)


def overlap(optimizer: _Optimizer, model: Any) -> _Optimizer:
    """Lets optimizer.step() return at once, with the same results. Returns the optimizer.

    The next forward pass updates each layer when it comes to it, and only then needs its gradient.
    Whoever reads a parameter or a gradient earlier waits for it. Gradients that a step has used are
    cleared at the next forward pass, also without zero_grad().

    model: a DistributedDataParallel, for which compress() may have been called. It may have several
        optimizers, with overlap() or without.
    """
    model = unwrap_model(model)
    if job_of(model):
        raise ValueError(
            "overlap() updates layers one by one, and a step of an elastic job counts whole or not "
            "at all: leave overlap() out"
        )
    if not isinstance(model, DistributedDataParallel):
        raise ValueError(
            f"overlap() needs a DistributedDataParallel, not a {type(model).__name__}: wrap a "
            "plain model with fixed ranks in one, or leave overlap() out"
        )
    inner = unwrap_optimizer(optimizer)
    reducer = _reducers[model] if is_compressed(model) else compress(model, optimizer=inner)
    gradients = reducer._source
    assert isinstance(gradients, Gradients)
    attach(inner, optimizer, gradients.overlapped())
    return optimizer
