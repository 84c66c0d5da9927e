"""Implements compress() and overlap() for DDP, FSDP, DeepSpeed and elastic jobs.

compress() picks the Source that takes gradients from the given kind of model, and wraps it in a
Reducer. The functions statistics(), state_dict() and load_state_dict() find that Reducer by its
model.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Mapping
from typing import Any, TypeVar

import torch.distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from .. import _settings, _unused
from . import _agreement
from ._agreement import Setting
from ._checkpoints.direct import Residuals
from ._elastic import order
from ._elastic.job import job_of
from ._elastic.reducer import ElasticReducer, compress_job
from ._gradients import fsdp1, local, privacy, zero
from ._gradients import rules as _rules
from ._gradients.ddp import DdpSource
from ._gradients.muon import MuonWatch
from ._gradients.optimizer import attach
from ._gradients.reducer import Reducer
from ._gradients.rules import Choice
from ._gradients.shards import Shards
from ._gradients.state import Source
from ._gradients.tap import all_parameters, hidden_parameters
from ._groups import backend_of
from ._weights import DELTA, delta_spec_of, spec_of, untrained
from ._wrappers import (
    is_data_parallel,
    is_deepspeed,
    is_fsdp1,
    is_sharded,
    left_off,
    refuse_tensor_parallelism_alone,
    reshard,
    unwrap_model,
    unwrap_optimizer,
    wrapped_in,
)

_Optimizer = TypeVar("_Optimizer")
_reducers: weakref.WeakKeyDictionary[Any, Reducer] = weakref.WeakKeyDictionary()
_ever_compressed: weakref.WeakSet[Any] = weakref.WeakSet()


def _refuse(kind: str, **options: Any) -> None:
    """Raises ValueError if any of `options`, which are arguments of compress(), is not None.

    kind: The kind of model that does not take them, in the words of the error message.
    """
    for name, value in options.items():
        if value is not None:
            has_own = name in ("scaler", "clip")
            own = ". Tersum uses the framework's own setting" if has_own else ""
            raise ValueError(f"compress() takes no {name}= for {kind}: leave it out{own}")


def _check_model(model: Any, weights: str) -> None:
    """Raises ValueError if compress() cannot take this model, or cannot take `weights` for it.

    The model must be a DDP, FSDP or DeepSpeed module that is not compressed at present. DDP takes
    no `weights`, and only fully_shard() takes a lossy spec for them.
    """
    if not is_data_parallel(model):
        if parts := wrapped_in(model):
            raise ValueError(
                f"{type(model).__name__} is not wrapped itself, and has parameters outside its "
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
            "Tersum has attached to the job, and has compressed this model already: call "
            "compress() before the first forward pass and without an adapter, or remove the call"
        )
    if is_compressed(model):
        raise ValueError(
            "compress() has been called for this model already, perhaps by overlap(): call "
            "compress() before overlap(), or close() the reducer that it returned"
        )
    kind = type(model).__name__
    if weights and isinstance(model, DistributedDataParallel):
        raise ValueError(f"weights= is only for FSDP and DeepSpeed: leave it out for a {kind}")
    if weights and not is_sharded(model) and spec_of(weights) != delta_spec_of(weights):
        raise ValueError(
            f'weights="{weights}" is for models of fully_shard(): a {kind} takes "{DELTA}"'
        )


def groups_of(model: Any) -> list[dist.ProcessGroup]:
    """Returns the process groups that together connect all ranks of a DDP or FSDP model.

    A collective on each group in turn reaches all these ranks, which in a pipeline are only a part
    of the job. The list is empty for a DeepSpeed engine.
    """
    if is_sharded(model):
        meshes = [p.device_mesh for p in all_parameters(model) if hasattr(p, "device_mesh")]
        return list(max(meshes, key=lambda mesh: mesh.size()).get_all_groups()) if meshes else []
    if is_fsdp1(model):
        return [group for group in (model.process_group, fsdp1.replica_group(model)) if group]
    return [] if is_deepspeed(model) else [model.process_group]


def _settings_of(choice: Choice, check_every: int | None = None) -> list[Setting]:
    """Returns the options of compress() that decide what the ranks exchange, but for `weights`.

    The order of the rules is left out, because it may not matter. The exchange finds it if it does.
    """
    spec, rules = choice.spec, choice.rules or _settings.variable("TERSUM_COMPRESSOR_RULES")
    pairs = [rule.partition("=")[::2] for rule in rules.split(";") if rule.strip()]
    meanings = {its: _agreement.written_out(its) for its in {spec, *(its for _, its in pairs)}}
    written = sorted({f"{pattern.strip()}={meanings[its]}" for pattern, its in pairs})
    return [
        _agreement.sync_setting(""),
        Setting("compressor", "TERSUM_COMPRESSOR", spec, meanings[spec]),
        Setting("rules", "TERSUM_COMPRESSOR_RULES", rules, ";".join(written)),
        Setting("check_every", "", str(check_every), str(check_every)),
    ]


def _agree(
    model: Any,
    choice: Choice,
    check_every: int | None,
    follow: bool,
    weights: str,
    accumulation: str,
) -> bool:
    """Raises ValueError unless all ranks have passed these options to compress(). Collective.

    Returns whether compress(model) without options would exchange the same.
    """
    settings = _settings_of(choice, check_every)
    following = Setting("follow", "", str(follow), str(bool(follow) or choice.is_dense))
    groups = [model.seq_data_parallel_group] if is_deepspeed(model) else groups_of(model)
    is_ddp = isinstance(model, DistributedDataParallel)  # it ignores TERSUM_TORCH_WEIGHTS
    given = str(accumulation or _settings.variable(local.VARIABLE))
    accumulating = Setting("accumulation", local.VARIABLE, given, local.meaning_of(given))
    _agreement.require_same(
        groups,
        [*settings, following, *[accumulating] * (not is_ddp)],
        lambda: (local.spec_of(accumulation), is_ddp or spec_of(weights)),
    )
    return not _agreement.difference(enumerate([settings, _settings_of(Choice.of())]))


def _source_of_sharded(
    model: Any, choice: Choice | None, scaler: Any, weights: str, accumulation: str = ""
) -> Source:
    """Makes Tersum run the collectives of an FSDP model or a DeepSpeed engine. Collective.

    Returns the Source, which is the object that takes the model's gradients from now on.

    choice: The compressor and rules for gradients. With None, Tersum only takes over the
        all-gathers of weights.
    scaler: The GradScaler or None. It is used only for FullyShardedDataParallel.
    weights: How weights are all-gathered, as in compress(). Only fully_shard() uses a lossy spec.
        Other models ignore it.
    accumulation: A validated spec that keeps micro-batches inside each host, or empty.
    """
    if is_deepspeed(model):
        if choice is None:
            return zero.attach_weights(model, delta_spec_of(weights))
        return zero.attach(model, choice, delta_spec_of(weights), accumulation)
    if is_fsdp1(model):
        return fsdp1.attach(model, choice, scaler, weights, accumulation)
    return Shards(model, choice, weights, accumulation)


def gather_weights(model: Any, weights: str) -> untrained.Gatherer:
    """Makes Tersum all-gather a sharded model's weights. Gradients stay uncompressed. Collective.

    `weights` is as in compress(), but models other than those of fully_shard() ignore a lossy spec.
    The effect lasts until untrained.release() closes the returned Gatherer. Both compress() and
    this function begin with that call.
    """
    untrained.release(model)
    return untrained.Gatherer(model, _source_of_sharded(model, None, None, weights), weights)


def _names_for_rules(model: Any, choice: Choice) -> dict[str, list[str]]:
    """Maps the name of each parameter to all names by which a compressor rule may refer to it.

    The result is empty if neither `choice` nor TERSUM_COMPRESSOR_RULES has any rules.
    """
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
    check_every: int | None = None,
    weights: str = "",
    follow: bool = True,
    accumulation: str = "",
) -> Reducer:
    """Averages the model's gradients across ranks with compression, and returns its Reducer.

    Call it on all ranks, after the model has been wrapped or sharded. The model is changed in
    place, and the training loop stays as it is.

    model: A DistributedDataParallel, a FullyShardedDataParallel, a DeepSpeedEngine, a module that
        has gone through fully_shard(), or a wrapper of one of these. Its process group may use any
        backend. The model of elastic() is accepted too.
    compressor: A compressor spec such as "preset:lean". If it is empty, TERSUM_COMPRESSOR decides,
        and without that gradients are sent uncompressed. A mapping is taken as `rules`.
    rules: Maps patterns of parameter names to specs, as in {"*.bias": "none"}. The first matching
        rule overrides `compressor`. With fully_shard(), a pattern may also name a module that
        fully_shard() was called on.
    optimizer: The model's optimizer, or a list of them. Under DDP, compressors that send very
        little work better if they know SGD's momentum, and a warning says if Adam gets too few
        bits. Muon is found without it, and then preset:lean and preset:tune send 8 bits for it.
    scaler: The GradScaler, if there is one. Residuals, which are what compression has held back for
        later steps, are rescaled when its loss scale changes. DeepSpeed does not take it.
    clip: The maximum L2 norm of each parameter's gradient. Each rank clips its local gradient to
        clip / sqrt(world size) before compression. FSDP and DeepSpeed do not take it.
    check_every: Compares hashes of the replicas' parameters every so many steps, and raises a
        RuntimeError that names the first one that differs. Only DDP and elastic() take it.
    weights: How a sharded model all-gathers its weights. "delta" is lossless and sends only what
        has changed. It keeps each host's copy of the weights in pinned memory, whereas
        "delta:share=gpu" keeps it on the GPUs. fully_shard() also takes a lossy spec such as
        "qint:bits=8". If it is empty, TERSUM_TORCH_WEIGHTS decides, and without that weights are
        sent uncompressed.
    follow: If True, residuals are adjusted for clip_grad_norm_() and for any GradScaler, and are
        saved and restored with the optimizer's state. A backward pass whose gradients are cleared
        without a step is undone, and a loop that may not apply each other pass once goes on without
        residuals. False turns this off and patches nothing in PyTorch.
    accumulation: With "local", the gradients of a sharded model cross the link only in the last
        micro-batch of a step. Until then each host keeps its sum in pinned memory, or on its GPUs
        with "local:share=gpu". If it is empty, TERSUM_TORCH_ACCUMULATION decides, and without that
        it is off. It changes nothing under DDP or ZeRO 1, or on one host.

    The returned Reducer has state_dict(), load_state_dict(), statistics() and close(). Under
    elastic(), its state is that of the job, and its close() leaves the job.

    Raises ValueError if the model is not wrapped, is compressed already or uses an unsupported
    feature, if a spec or an option is invalid for it or differs between ranks, or if a TERSUM_*
    variable is misspelt. It also refuses a lossy spec that would break Opacus's privacy guarantee.
    Raises TypeError if `compressor`, `rules` or `scaler` has the wrong type.

    Example:

        model = DistributedDataParallel(model)
        reducer = tersum.torch.compress(model, "preset:lean", optimizer=optimizer)
    """
    if not isinstance(compressor, (str, Mapping)) or not isinstance(rules or {}, Mapping):
        raise TypeError(
            'compress() takes a spec like "preset:lean" and then rules like {"*.bias": "none"}, '
            f"not a {type(compressor).__name__} and a {type(rules).__name__}"
            + ". Pass the optimizer as optimizer="
            * hasattr(rules, "param_groups")
        )
    if clip is not None and (isinstance(clip, str) or not clip > 0):
        raise ValueError(f"clip={clip!r} is invalid: it must be a positive number, or None")
    if check_every is not None and not (isinstance(check_every, int) and check_every > 0):
        raise ValueError(f"check_every={check_every!r}: it must be a positive int, or None")
    if isinstance(compressor, Mapping):
        rules = {**compressor, **(rules or {})}
        compressor = ""
    choice = Choice.of(compressor, rules)
    if not (scaler is None or hasattr(scaler, "get_scale") or is_deepspeed(unwrap_model(model))):
        raise TypeError(f"scaler={scaler!r} is not a GradScaler: pass the GradScaler itself")
    given = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    optimizers = [one for one in given if one is not None]
    untrained.release(model)
    if job := job_of(model):
        if local.spec_of(accumulation) and job._member.is_sharded:
            raise local.unsupported("elastic()", "Its members exchange gradients once in a step")
        if job._member.is_sharded:
            _refuse("a model of fully_shard()", clip=clip)
        elif weights:
            raise ValueError(
                f"weights= is for members of fully_shard(): leave it out for {job._member.kind}"
            )
        return compress_job(
            job, choice, bool(optimizers), scaler, clip, check_every, weights, follow
        )
    model = unwrap_model(model)
    _check_model(model, weights)
    reshard(model)
    is_default = _agree(model, choice, check_every, follow, weights, accumulation) and clip is None
    privacy.check(model, choice)
    source: Source
    names = _names_for_rules(model, choice)
    by_name = choice if is_sharded(model) else _rules.for_aliases(choice, names)
    if isinstance(model, DistributedDataParallel):
        optimizers = list(map(unwrap_optimizer, optimizers))
        source = DdpSource(model, by_name, optimizers, scaler, clip, check_every, follow)
        if model in left_off:
            left_off.discard(model)
            model.require_backward_grad_sync = model.require_forward_param_sync = True
    else:
        if is_deepspeed(model):
            _refuse("a DeepSpeedEngine", scaler=scaler, clip=clip, check_every=check_every)
        kind = "a FullyShardedDataParallel" if is_fsdp1(model) else "a model of fully_shard()"
        _refuse(kind, clip=clip, check_every=check_every)
        source = _source_of_sharded(model, by_name, scaler, weights, local.spec_of(accumulation))
    _unused.note_exchange(compressor, rules)
    with contextlib.ExitStack() as on_error:
        on_error.callback(source.close)
        backends = [] if choice.is_dense else list(map(backend_of, groups_of(model)))
        ranks = [one.rank() for one in (*backends, *getattr(source, "outside_backends", ()))]
        is_first = not any(ranks if backends else [dist.get_rank()])
        if names and is_first and any(one.requires_grad for one in model.parameters()):
            _rules.report_unmatched(model, choice, names)
        muon = None if choice.is_dense else MuonWatch(model, source, by_name, optimizers, is_first)
        if muon is not None:
            muon.look([backend_of(source.group)] if is_deepspeed(model) else backends)
        reducer = _reducers[model] = Reducer(model, source, backends)
        on_error.pop_all()
    if not choice.is_dense:
        privacy.check_each_pass(model, source, choice)
    order.reducers[reducer] = is_default
    _ever_compressed.add(untrained.module_of(model))
    reducer._follow(optimizers, scaler, follow and not choice.is_dense, muon)
    if reducer._is_stateful and reducer._rollback and not _agreement.is_attached():
        Residuals(model, reducer)
    return reducer


def is_compressed(model: Any) -> bool:
    """Returns whether compress() has set up this model, and its Reducer has not been closed.

    `model` must be the DDP, FSDP or DeepSpeed module itself, not a wrapper around it. Calls of
    compress() for an elastic job do not count.
    """
    return model in _reducers and not _reducers[model].is_closed


def has_had_reducer(model: Any) -> bool:
    """Returns whether compress() has ever set up this model, even if its Reducer is closed now.

    DeepSpeed engines around the same module count as one model. Calls of compress() for an elastic
    job do not count.
    """
    return untrained.module_of(model) in _ever_compressed


def reducer_of(model: Any) -> Reducer:
    """Returns the last Reducer that compress() has made for the model, even if it is closed.

    Raises ValueError if there is none. The model of elastic() is an exception: without compress(),
    it gets a new Reducer that only reports counters.
    """
    if job := job_of(model):
        return job._reducer or ElasticReducer(job)
    model = unwrap_model(model)
    if model not in _reducers:
        raise ValueError("tersum.torch.compress() has not been called for this model")
    return _reducers[model]


def statistics(model: Any) -> dict[str, int]:
    """Returns this rank's counters of steps and bytes for a model, as Reducer.statistics() does.

    model: A model that compress() or elastic() has set up. TERSUM_AUTO, `python -m tersum.torch`
        and the adapters for Transformers, Accelerate and Lightning set up models too.

    Raises ValueError for any other model.

    Example:

        counters = tersum.torch.statistics(model)
        print(counters["sent_bytes"] / counters["dense_bytes"])
    """
    is_module = isinstance(model, Module)
    gatherer = untrained.gatherer_of(unwrap_model(model)) if is_module else None
    return (gatherer or reducer_of(model)).statistics()


def state_dict(model: Any, all_ranks: bool = False) -> dict[str, Any]:
    """Returns a model's compression state for a checkpoint, as Reducer.state_dict() does.

    The state holds the residuals, which are what compression has held back for later steps. Call it
    on all ranks, between steps. Unlike the reducer's method, it leaves out the history of gradient
    clipping until the program has clipped.

    model: The model that was passed to compress().
    all_ranks: If True, every rank gets the state of all ranks. Otherwise each gets its own.

    Raises ValueError if compress() has not been called for the model, or its reducer is closed.

    Example:

        state = tersum.torch.state_dict(model, all_ranks=True)
        if dist.get_rank() == 0:
            torch.save(state, "tersum.pt")
    """
    return reducer_of(model)._state_dict(all_ranks, has_fixed_keys=False)


def load_state_dict(model: Any, state: Any) -> None:
    """Restores a model's compression state, as Reducer.load_state_dict() does.

    Call it on all ranks, after compress().

    model: The model that was passed to compress().
    state: What state_dict() returned for this rank or for all ranks, or a list of the states of all
        ranks.

    Raises ValueError if the model has no open reducer, or if `state` is not such a state.

    Example:

        tersum.torch.load_state_dict(model, torch.load("tersum.pt"))
    """
    reducer_of(model).load_state_dict(state)


def overlap(optimizer: _Optimizer, model: Any) -> _Optimizer:
    """Overlaps gradient communication with the next forward pass, and returns the optimizer.

    optimizer.step() then returns at once, and training gives the same results. The next forward
    pass updates each layer when it reaches it, and only then waits for that layer's gradient. Code
    that reads a parameter or a gradient earlier waits for it. Gradients that a step has used are
    cleared at the next forward pass, even without zero_grad().

    optimizer: The optimizer, which is changed in place. One that is not known to update each
        parameter independently gets a warning, and its step() waits for all gradients.
    model: A DistributedDataParallel. If compress() has not been called for it, this calls it with
        the default compressor, which is collective. The model may have several optimizers, with or
        without overlap().

    Raises ValueError if the model is not a DistributedDataParallel or belongs to an elastic job, if
    the optimizer takes no step hooks, or if overlap() has been called for this pair already.

    Example:

        tersum.torch.compress(model, "preset:lean", optimizer=optimizer)
        tersum.torch.overlap(optimizer, model)
    """
    model = unwrap_model(model)
    if job_of(model):
        raise ValueError(
            "overlap() updates layers one by one, but an elastic job applies each step whole or "
            "not at all: leave overlap() out"
        )
    if not isinstance(model, DistributedDataParallel):
        raise ValueError(
            f"overlap() needs a DistributedDataParallel, not a {type(model).__name__}: wrap an "
            "unsharded model in one, or leave overlap() out"
        )
    inner = unwrap_optimizer(optimizer)
    reducer = _reducers[model] if is_compressed(model) else compress(model, optimizer=inner)
    gradients = reducer._source
    assert isinstance(gradients, DdpSource)
    attach(inner, optimizer, gradients.overlapped())
    return optimizer
