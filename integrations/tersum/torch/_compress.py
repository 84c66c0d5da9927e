"""Implements compress() and overlap() for DDP, FSDP, DeepSpeed and elastic jobs.

compress() lets the model's framework make a Source for its gradients, gives that a listener, and
returns a Reducer. The functions statistics(), state_dict() and load_state_dict() find that Reducer
by its model.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Mapping
from typing import Any, TypeVar

import torch.distributed as dist
from torch.nn import Module

from .. import _settings, _unused
from . import _agreement, _measure, _registry
from ._agreement import Setting
from ._compiler import hide_package
from ._frameworks import (
    framework_of,
    refuse_tensor_parallelism_alone,
    reshard,
    unwrap_model,
    wrapped_in,
)
from ._gradients import local, privacy
from ._gradients import rules as _rules
from ._gradients.listener import StepListener
from ._gradients.muon import MuonWatch
from ._gradients.reducer import Reducer
from ._gradients.rules import Choice
from ._gradients.source import Request, Source
from ._groups import Backend, backend_of
from ._registry import job_of
from ._weights import DELTA, delta_spec_of, spec_of, untrained
from ._wrappers import unwrap_optimizer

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
    framework = framework_of(model)
    if not framework.name:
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
    if weights and framework.is_replicated:
        raise ValueError(f"weights= is only for FSDP and DeepSpeed: leave it out for a {kind}")
    if weights and not framework.takes_lossy_weights and spec_of(weights) != delta_spec_of(weights):
        raise ValueError(
            f'weights="{weights}" is for models of fully_shard(): a {kind} takes "{DELTA}"'
        )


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


def _agree(model: Any, request: Request) -> bool:
    """Raises ValueError unless all ranks have passed these options to compress(). Collective.

    Returns whether compress(model) without options would exchange the same.
    """
    framework, choice, weights = framework_of(model), request.choice, request.weights
    follow, accumulation = request.follow, request.accumulation
    settings = _settings_of(choice, request.check_every)
    following = Setting("follow", "", str(follow), str(bool(follow) or choice.is_dense))
    is_ddp = framework.is_replicated  # It ignores TERSUM_TORCH_WEIGHTS.
    given = str(accumulation or _settings.variable(local.VARIABLE))
    accumulating = Setting("accumulation", local.VARIABLE, given, local.meaning_of(given))
    _agreement.require_same(
        framework.setup_groups(),
        [*settings, following, *[accumulating] * (not is_ddp)],
        lambda: (local.spec_of(accumulation), is_ddp or spec_of(weights)),
    )
    return not _agreement.difference(enumerate([settings, _settings_of(Choice.of())]))


def gather_weights(model: Any, weights: str) -> untrained.Gatherer:
    """Makes Tersum all-gather a sharded model's weights. Gradients stay uncompressed. Collective.

    `weights` is as in compress(), but models other than those of fully_shard() ignore a lossy spec.
    The effect lasts until untrained.release() closes the returned Gatherer. Both compress() and
    this function begin with that call.
    """
    untrained.release(model)
    source = framework_of(model).load("gradients").gather_weights(model, weights)
    gatherer = untrained.Gatherer(model, source, weights)
    gatherer.stop_measuring = _measure.follow_gathers(model, source, weights)
    return gatherer


def _names_for_rules(model: Any, choice: Choice) -> dict[str, list[str]]:
    """Maps the name of each parameter to all names by which a compressor rule may refer to it.

    The result is empty if neither `choice` nor TERSUM_COMPRESSOR_RULES has any rules.
    """
    if not _rules.rules_of(choice):
        return {}
    hidden = framework_of(model).hidden_parameters()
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
        residuals. False turns this and the measuring of steps off, and patches nothing in PyTorch.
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
            + (". Pass the optimizer as optimizer=" if hasattr(rules, "param_groups") else "")
        )
    if clip is not None and (isinstance(clip, str) or not clip > 0):
        raise ValueError(f"clip={clip!r} is invalid: it must be a positive number, or None")
    if check_every is not None and not (isinstance(check_every, int) and check_every > 0):
        raise ValueError(f"check_every={check_every!r}: it must be a positive int, or None")
    if isinstance(compressor, Mapping):
        rules = {**compressor, **(rules or {})}
        compressor = ""
    choice = Choice.of(compressor, rules)
    is_usable = scaler is None or hasattr(scaler, "get_scale")
    if not (is_usable or "scaler" in framework_of(unwrap_model(model)).refused_options):
        raise TypeError(f"scaler={scaler!r} is not a GradScaler: pass the GradScaler itself")
    given = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    optimizers = [one for one in given if one is not None]
    request = Request(choice, optimizers, scaler, clip, check_every, weights, follow, accumulation)
    untrained.release(model)
    if job := job_of(model):
        return _compress_job(job, request)
    reducer = _compress_model(unwrap_model(model), request)
    _unused.note_exchange(compressor, rules)
    return reducer


def _compress_job(job: Any, request: Request) -> Reducer:
    """Implements compress() for the model of an elastic job."""
    from ._elastic.reducer import compress_job  # elastic() has loaded it.

    choice, optimizers, scaler, clip, check_every, weights, follow, accumulation = request
    if local.spec_of(accumulation) and job._member.is_sharded:
        raise local.unsupported("elastic()", "Its members exchange gradients once in a step")
    if job._member.is_sharded:
        _refuse("a model of fully_shard()", clip=clip)
    elif weights:
        raise ValueError(
            f"weights= is for members of fully_shard(): leave it out for {job._member.kind}"
        )
    return compress_job(job, choice, bool(optimizers), scaler, clip, check_every, weights, follow)


def _listener_for(
    model: Any, source: Source, backends: list[Backend], spec: Choice
) -> StepListener:
    """Returns the model's listener. Only a spec with state loads error feedback. Collective."""
    if not spec.can_keep_state:
        return StepListener(model, source, backends)
    from ._feedback.direct import DirectFeedback
    from ._feedback.listener import Feedback

    return (Feedback if _agreement.is_attached() else DirectFeedback)(model, source, backends)


def _compress_model(model: Any, request: Request) -> Reducer:
    """Implements compress() for a model that is not wrapped any further. Collective."""
    framework, choice = framework_of(model), request.choice
    _check_model(model, request.weights)
    reshard(model)
    is_default = _agree(model, request) and request.clip is None
    privacy.check(model, choice)
    refused = {name: getattr(request, name) for name in framework.refused_options}
    _refuse(framework.description, **refused)
    names = _names_for_rules(model, choice)
    by_name = choice if framework.resolves_rules else _rules.for_aliases(choice, names)
    source: Source = framework.load("gradients").make_source(
        model, request._replace(choice=by_name)
    )
    with contextlib.ExitStack() as on_error:
        on_error.callback(source.close)
        backends = [] if choice.is_dense else list(map(backend_of, framework.groups()))
        ranks = [backend.rank() for backend in (*backends, *source.outside_backends)]
        is_first = not any(ranks if backends else [dist.get_rank()])
        if names and is_first and any(param.requires_grad for param in model.parameters()):
            _rules.report_unmatched(model, choice, names)
        optimizers = request.optimizers
        if framework.is_replicated:
            optimizers = list(map(unwrap_optimizer, optimizers))
        muon = None if choice.is_dense else MuonWatch(model, source, by_name, optimizers, is_first)
        if muon is not None:
            muon.look(list(map(backend_of, framework.setup_groups())))
        listener = _listener_for(model, source, backends, choice)
        on_error.pop_all()
    if not choice.is_dense:
        source.check_pass = privacy.checker_of(model, choice)
    reducer = Reducer(listener, None if framework.is_replicated else source.counters)
    _reducers[model], _registry.reducers[reducer] = reducer, is_default
    _ever_compressed.add(untrained.module_of(model))
    listener.start(request._replace(optimizers=optimizers), muon)
    if request.follow:
        listener.at_close.callback(_measure.follow_source(model, source, request))
    hide_package()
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
        from ._elastic.reducer import JobControl  # elastic() has loaded it.

        return job._reducer or Reducer(JobControl(job))
    model = unwrap_model(model)
    if model not in _reducers:
        raise ValueError("tersum.torch.compress() has not been called for this model")
    return _reducers[model]


def listener_of(model: Any) -> StepListener:
    """Returns the listener of a model for which is_compressed() holds."""
    listener = _reducers[model]._control
    assert isinstance(listener, StepListener)
    return listener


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
    return reducer_of(model)._control.state_dict(all_ranks, has_fixed_keys=False)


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
    if not (framework := framework_of(model)).is_replicated:
        raise ValueError(
            f"overlap() needs a DistributedDataParallel, not a {type(model).__name__}: wrap an "
            "unsharded model in one, or leave overlap() out"
        )
    inner = unwrap_optimizer(optimizer)
    reducer = _reducers[model] if is_compressed(model) else compress(model, optimizer=inner)
    source: Any = reducer._source
    framework.load("optimizer").attach(inner, optimizer, source.overlapped())
    return optimizer
