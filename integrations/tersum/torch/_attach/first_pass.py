"""Delays the setup of a model until a pass in which all its ranks must take part.

One rank may run a forward pass alone, as for a model summary or an evaluation, while the others
wait in a barrier. So unless that pass all-gathers weights from all ranks, the setup waits for a
backward pass that reduces gradients.
"""

from __future__ import annotations

import contextlib
import gc
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ... import _patches, _torch_private
from .. import _deepspeed
from .._compress import is_compressed, reducer_of
from .._gradients import fsdp1, shards
from .._gradients.tap import all_parameters, tap_of
from .._private_fsdp import PostBackward, sharded_units
from .._private_parameters import (
    flat_parameters,
    flat_wrappers_with_shards,
    is_gathered,
    is_summoned,
    reduces_gradients,
    showing_originals,
)
from .._wrappers import is_deepspeed, is_fsdp1, is_sharded

Start = Callable[[Any], object]

_scheduled: weakref.WeakSet[Any] = weakref.WeakSet()
# These models wait for a backward pass. Each has the GradScaler that has scaled its loss, if any.
_waiting: weakref.WeakKeyDictionary[Any, Callable[[], Any]] = weakref.WeakKeyDictionary()


def will_gather(model: Any) -> bool:
    """Returns whether the coming forward pass of a sharded model all-gathers weights.

    It does not if the program has unsharded them itself.
    """
    if is_fsdp1(model):
        return not all(map(is_summoned, flat_wrappers_with_shards(model)))
    if is_deepspeed(model):
        return _deepspeed.will_gather(model)
    return shards.has_shards(model) and shards.will_gather(model)


def must_start_in_forward(model: Any) -> bool:
    """Returns whether a model is to be set up before the forward pass that is about to run.

    That is so if all its ranks must run that pass, and in pipelines, which reduce gradients outside
    of the backward pass.
    """
    if isinstance(model, DistributedDataParallel):
        return False
    if is_deepspeed(model):
        return will_gather(model) or bool(getattr(model, "pipeline_parallelism", False))
    if is_fsdp1(model):
        return will_gather(model) and fsdp1.replica_group(model) is None
    if any(unit.replicas > 1 for unit in shards.units_in(model)):
        return "torch.distributed.pipelining" in sys.modules
    return will_gather(model)


def _nodes_behind(roots: tuple[Any, ...]) -> Iterator[Any]:
    """Yields each node of the graph that a backward pass from `roots` runs through."""
    nodes: list[Any] = [getattr(one, "grad_fn", getattr(one, "node", None)) for one in roots]
    seen = {None}
    while nodes:
        if (node := nodes.pop()) not in seen:
            yield node
            seen.add(node)
            nodes += [following for following, _ in node.next_functions]


def _reaches(roots: tuple[Any, ...], parameters: Iterable[torch.Tensor]) -> bool:
    """Returns whether a backward pass from `roots` accumulates a gradient of `parameters`."""
    own = set(parameters)
    return any(getattr(node, "variable", None) in own for node in _nodes_behind(roots))


def _may_reach(roots: tuple[Any, ...], parameters: Iterable[torch.Tensor]) -> bool:
    """Does what _reaches() does, but counts a reentrant checkpoint, which hides its parameters."""
    is_hiding = ("checkpoint" in type(node).__name__.lower() for node in _nodes_behind(roots))
    return _reaches(roots, parameters) or any(is_hiding)


def _will_reduce(model: Any, roots: tuple[Any, ...], inputs: tuple[Any, ...]) -> bool:
    """Returns whether torch.autograd.backward(roots, inputs=inputs) reduces a model's gradients.

    The model must be in the graph. One that the program has dropped may wait on only some ranks.
    """
    if inputs and set(model.parameters()).isdisjoint(inputs):
        return False
    if is_deepspeed(model) and not _deepspeed.will_reduce(model):
        return False
    if is_deepspeed(model) or isinstance(model, DistributedDataParallel):
        return _reaches(roots, all_parameters(model))
    if _torch_private.is_in_backward():  # FSDP is using the weights that a setup would free.
        return False
    if is_fsdp1(model):
        return reduces_gradients(model) and _may_reach(roots, flat_parameters(model))
    units = [unit for unit in shards.units_in(model) if PostBackward(unit).reaches_all_ranks]
    return bool(units) and _may_reach(roots, [p for one in units for p in one.sharded_parameters()])


def _gathered_modules(model: Any) -> list[Any]:
    """Returns the modules of fully_shard() whose weights are unsharded."""
    modules = filter(is_sharded, model.modules())
    return [one for one in modules if any(map(is_gathered, sharded_units(one)))]


def wait_for_backward(model: Any) -> None:
    """Makes start_waiting() start the model before a backward pass that reduces its gradients.

    Call it before each forward pass with gradients, until that has happened. It does not touch the
    model.
    """
    own = set(all_parameters(model)) if _waiting else set()
    for other in list(_waiting):  # Only some ranks may still have an earlier wrapper.
        if other is not model and not own.isdisjoint(all_parameters(other)):
            stop_waiting(other)
    if not isinstance(model, DistributedDataParallel) or model.require_backward_grad_sync:
        stop_waiting(model)  # Models start in the order of their last forward passes.
        _waiting[model] = lambda: None


def stop_waiting(model: Any) -> None:
    """Undoes wait_for_backward(), if that was called."""
    _waiting.pop(model, None)


def note_scaler(scaler: Any, /, *_: Any, **__: Any) -> None:
    """Remembers the GradScaler that scales a loss, which a later Reducer would miss."""
    for model in list(_waiting):
        _waiting[model] = weakref.ref(scaler)


def start_waiting(start: Start, roots: tuple[Any, ...], inputs: tuple[Any, ...]) -> None:
    """Calls start(model) for the waiting models whose gradients this backward pass will reduce.

    FSDP keeps what it has unsharded.
    """
    due = [weakref.ref(one) for one in list(_waiting) if _will_reduce(one, roots, inputs)]
    if any(is_sharded(one()) or is_fsdp1(one()) for one in due):
        gc.collect()  # Then no rank has a model that the program has dropped.
    for model in [one for reference in due if (one := reference()) is not None]:
        scaler, gathered = _waiting.pop(model)(), _gathered_modules(model)
        view = showing_originals(model) if is_fsdp1(model) else contextlib.nullcontext()
        try:
            with torch.enable_grad(), view:
                start(model)
        finally:
            still_gathered = set(_gathered_modules(model))
            for module in [one for one in gathered if one not in still_gathered]:
                module.unshard()
        if is_compressed(model) and scaler is not None:
            reducer_of(model)._note_scaler(scaler)
        if is_compressed(model) and isinstance(model, DistributedDataParallel):
            tap_of(model).note_earlier_passes()


def _at_first_bucket(model: Any, start: Start) -> None:
    """Arranges for start(model) to run when DDP is about to reduce its next gradient bucket.

    start: Is expected to call compress(). That bucket is then compressed already, and the Reducer
        is told of a GradScaler that has scaled the loss. If it does not call compress(), gradients
        stay uncompressed, and it may be scheduled again.
    """
    tap, reference, scalers = tap_of(model), weakref.ref(model), []
    tap.register()
    tap.watch_usage()
    remove = _patches.LOSS_SCALE.add(lambda scaler, *_, **__: scalers.append(scaler))
    stop_listening = weakref.finalize(model, remove)

    def first(bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Calls start(model), and then starts to reduce the bucket and returns its future."""
        model = reference()
        assert model is not None
        with torch.enable_grad():
            start(model)
        stop_listening()
        if not is_compressed(model):
            tap.on_bucket = None
            tap.stop_watching()
            _scheduled.discard(model)
        elif scalers:
            reducer_of(model)._note_scaler(scalers[-1])
        return tap(bucket)

    tap.on_bucket = first


def start_keeping_buffers(model: Any, start: Start) -> None:
    """Calls start(model) with gradients enabled, and then restores the model's buffers.

    `start` calls sync(), which may overwrite this rank's buffers. The model has already run forward
    passes, before which DDP synchronized the buffers, so each rank keeps its own updates.
    """
    buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]
    with torch.enable_grad():
        start(model)
    for buffer, own in buffers:
        buffer.data.copy_(own)


def _after_first_gradients(model: Any, start: Start) -> None:
    """Arranges for start(model) to run once, at the end of the model's next backward pass.

    Changes that `start` makes to the model's buffers are undone.
    """
    reference = weakref.ref(model)

    def at_end() -> None:
        """Calls start(model), if the model is still alive, and restores its buffers."""
        if (model := reference()) is not None:
            start_keeping_buffers(model, start)

    def first(_: torch.Tensor) -> None:
        """Schedules at_end() for the end of this backward pass, and removes all these hooks."""
        if hooks:
            _torch_private.after_backward(at_end)
        while hooks:
            hooks.pop().remove()

    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    hooks = [parameter.register_post_accumulate_grad_hook(first) for parameter in trained]


def start_in_backward(model: Any, start: Start, is_sync: bool) -> None:
    """Arranges for start(model) to be called once, in a DDP model's next backward pass.

    Call it before each forward pass with gradients, until that has happened. Only the first call's
    `start` counts.

    is_sync: True if `start` calls sync(): DDP's all-reduce and buffer broadcast are turned off now,
        and `start` runs at the end of the backward pass. False if it calls compress(): it runs just
        before DDP reduces its first bucket.
    """
    if is_sync:
        model.require_backward_grad_sync = model.require_forward_param_sync = False
    else:
        tap_of(model).watch_order().arrived.clear()
    if model not in _scheduled:
        (_after_first_gradients if is_sync else _at_first_bucket)(model, start)
        _scheduled.add(model)
