"""Watches the passes of DDP, FSDP and DeepSpeed, for the moment at which to decide on a model."""

from __future__ import annotations

import functools
import gc
import inspect
import threading
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from .... import _patches, _torch_private
from ... import _agreement, _deepspeed, _marks
from ..._attach import first_pass, gathers, groups_of, is_first_rank, optimizers_of
from ..._gradients.tap import all_parameters, trained_parameters
from ..._gradients.zero.checkpoints import Loaded
from ..._private_fsdp import root_about_to_run
from ..._private_parameters import flat_root_about_to_run
from ..._wrappers import is_deepspeed
from .. import models, optimizer_state, settings
from ..lines import ending, unwrapped
from ..models import Status, record_of
from ..residuals import carrier
from ..settings import Mode
from . import boundary, hooks
from .boundary import listen

_BEFORE_INIT_SYNC = 5  # So many of DDP's positional arguments come before `init_sync`.


def _start(model: Any) -> None:
    """Decides on a model during its first training step, or anew after unfreezing. Collective.

    Unless a framework saves Tersum's state, it makes optimizer.state_dict() include that. Then it
    runs the new forward pre-hooks, which this step has missed.
    """
    record, options = record_of(model), settings.current.options
    if models.is_outgrown(model):
        models.reopen(model)
    if is_deepspeed(model) and not record.is_decided:  # An engine saves Tersum's state itself.
        _marks.met.add(groups_of(model)[0])  # its optimizer was set up collectively
        models.take_over(model, [], options)
    if record.is_decided or (attachment := models.take_over(model, None, options)) is None:
        return
    if not record.is_saved_by_framework:
        if ranks := _marks.without_launcher(attachment.groups):  # they would have no Carrier
            raise _marks.NoLauncherError.of(ranks)
        record.carrier = carrier.Carrier(attachment)
        record.carrier.before_forward(record.thread or threading.current_thread())
    attachment.complete_load()
    if not options.sync:
        attachment.handle._before_forward()


def _before_forward(model: Any, /, *_: Any, **__: Any) -> None:
    """Decides on a model at its first forward pass with gradients, or schedules that.

    Before later passes, it lets the model restore Tersum's state from a loaded optimizer state.
    """
    if not torch.is_grad_enabled() or models.gives_way_to_graph(model):
        return
    record, mode = record_of(model), settings.current.mode
    if record.status is Status.TAKEN:
        boundary.cross()
        if record.carrier is not None:
            record.carrier.before_forward(threading.current_thread())
    elif record.is_decided and mode.chooses and carrier.has_loaded():
        carrier.release(model)  # or later checkpoints would pass that state on
    if record.is_decided and models.is_handled(model):
        ending.link_use.sample()
        ending.steps.before_forward(model)
    if not models.is_outgrown(model):
        if record.is_decided or models.is_left_to_program(model):
            return
        _note_forward(model)
    if mode.chooses or is_deepspeed(model):
        if first_pass.must_start_in_forward(model):
            _start(model)
        else:
            first_pass.wait_for_backward(model)
    elif not isinstance(model, DistributedDataParallel):
        _start(model)
    # One rank may run alone under no_sync(), so then the optimizer's step starts sync().
    elif model.require_backward_grad_sync or mode is not Mode.SYNC:
        first_pass.start_in_backward(model, _start, mode is Mode.SYNC)


def _note_forward(model: Any) -> None:
    """Records that a model has begun to run.

    For DDP under sync(), the first call also restores this rank's own weights from a checkpoint. It
    raises ValueError if only some ranks have sync(), since only the others broadcast buffers.
    """
    record, method = record_of(model), settings.current.options.sync
    if record.status is Status.SEEN and isinstance(model, DistributedDataParallel):
        _agreement.require_same_start(model.process_group, "sync")
        if method:
            carrier.load_own_weights(model, method)
    unwrapped.stop()
    record.status, record.thread = Status.WAITING, threading.current_thread()


def _before_backward(roots: Any, /, *more: Any, accumulate_grad: bool = False, **_: Any) -> None:
    """Handles a call of autograd's engine. torch.autograd.grad() accumulates no gradient."""
    if accumulate_grad:
        first_pass.start_waiting(_start, roots, inputs=more[3])
        unwrapped.note_backward()


def _before_join(model: Any, /, *_: Any, **__: Any) -> None:
    """Handles a DDP model that enters join(), which all ranks do, but maybe without any pass."""
    if settings.current.mode.chooses:
        with torch.enable_grad():
            _start(model)
    elif not record_of(model).is_decided:
        _before_forward(model)


def _before_sharded(root: Any, first: Any, /, *_: Any, **__: Any) -> None:
    """Handles the forward pass of the FSDP model root(first), which is None for an inner module."""
    if (model := root(first)) is None or models.gives_way_to_graph(model):
        return
    if torch.is_grad_enabled() and (record_of(model).is_decided or not models.is_frozen(model)):
        _before_forward(model)


def _before_deepspeed(engine: Any, /, *_: Any, **__: Any) -> None:
    """Handles the forward pass of a DeepSpeed engine."""
    if not models.gives_way_to_graph(engine) and _deepspeed.trains(engine):
        _before_forward(engine)


def _before_gather(model: Any, part: int | None) -> None:
    """Handles a part of a sharded model that needs its weights. ZeRO 3 then decides on all."""
    if part is not None and models.gives_way_to_graph(model, is_gathering=True):
        return
    if not (is_deepspeed(model) and _deepspeed.trains(model)):
        models.take_weights(model, part)
    elif part is not None and not record_of(model).is_decided:
        with torch.inference_mode(False):
            _start(model)


def _on_engine(_: None, engine: Any, /, *__: Any, **___: Any) -> None:
    """Lists a new DeepSpeed engine, which has broadcast its weights, until a line announces it."""
    ending.note_unannounced(engine, ending.UNTRAINED, groups_of(engine))


def _load_checkpoint(load: Any, engine: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Runs DeepSpeed's `load`. TERSUM_AUTO does not decide here, since ranks may load in turns."""
    record = record_of(engine)
    if not settings.current.mode.chooses and _deepspeed.trains(engine):
        _start(engine)
    path, client_state = load(engine, *arguments, **keywords)
    if path is not None and not record.is_decided:
        given = inspect.signature(load).bind(engine, *arguments, **keywords).arguments
        loaded = Loaded.of(path, client_state)
        if not given.get("load_module_only"):  # One rank may load the weights alone.
            record.loaded = loaded
    return path, client_state


def _save_checkpoint(save: Any, engine: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Runs DeepSpeed's collective `save`. It first decides, if a loaded state would be lost."""
    record = record_of(engine)
    if record.is_decided or record.loaded is None or not _deepspeed.trains(engine):
        return save(engine, *arguments, **keywords)
    _start(engine)
    ours = vars(engine).get("save_checkpoint") if record.status is Status.TAKEN else None
    return ours(*arguments, **keywords) if ours else save(engine, *arguments, **keywords)


def _on_ddp(_: None, model: Any, /, *arguments: Any, **keywords: Any) -> None:
    """Records a newly constructed DDP model, and which of its parameters are trainable."""
    record_of(model)
    trained_parameters(model)
    unwrapped.note_ddp()
    ending.note_unannounced(model, ending.UNTRAINED, groups_of(model))
    if keywords.get("init_sync", True) and len(arguments) <= _BEFORE_INIT_SYNC:
        _marks.met.add(model.process_group)
        ending.link_use.note_broadcast(model)
    if settings.current.mode is Mode.AUTO and _torch_private.uses_python_reducer(model):
        unwrapped.stop()
        reason = "Tersum needs DDP's buckets: do not set optimize_ddp='python_reducer'"
        models.leave_alone(model, reason, is_first_rank(groups_of(model)))


def _due_for_sync(optimizer: Any, has_closure: bool) -> list[Any]:
    """Returns the DDP models that `optimizer` updates, and that must get sync() before its step.

    A model qualifies if it has run a forward pass with gradients, or if the step has a closure:
    sync() must see the start of a step, and a closure runs forward and backward only after that.
    """
    due = (Status.WAITING, Status.SEEN) if has_closure else (Status.WAITING,)
    found = [model for model, record in list(models.records.items()) if record.status in due]
    replicated = [one for one in found if isinstance(one, DistributedDataParallel)]
    return [one for one in replicated if optimizers_of(all_parameters(one), [optimizer])]


def _before_step(optimizer: Any, arguments: Any, keywords: Any) -> None:
    """Applies sync() to the DDP models for which that is due before this step. Collective."""
    has_closure = any(arguments[1:2]) or keywords.get("closure")
    if _due_for_sync(optimizer, bool(has_closure)):
        gc.collect()  # Then no rank has an earlier wrapper that the program has dropped.
        for model in _due_for_sync(optimizer, bool(has_closure)):
            if not models.is_left_to_program(model):
                _note_forward(model)
                model.require_backward_grad_sync = False
                first_pass.start_keeping_buffers(model, _start)


def watch() -> None:
    """Patches optimizers, DDP, FSDP and DeepSpeed, to apply the settings to each model."""
    fsdp, (options, mode, *_) = _patches.FSDP1_FORWARD.module, settings.current
    listen(_patches.NEW_OPTIMIZER, optimizer_state.note)
    listen(_patches.NEW_OPTIMIZER, models.check_new_optimizer)
    listen(_patches.LOADED_OPTIMIZER, carrier.on_load)
    listen(_patches.SAVED_OPTIMIZER, carrier.on_save)
    listen(_patches.NEW_DDP, _on_ddp)
    listen(_patches.DDP_FORWARD, _before_forward)
    listen(_patches.BACKWARD, _before_backward)
    listen(_patches.FSDP1_FORWARD, functools.partial(_before_sharded, flat_root_about_to_run))
    listen(_patches.FSDP2_FORWARD, functools.partial(_before_sharded, root_about_to_run), fsdp)
    listen(_patches.NEW_ENGINE, _on_engine)
    listen(_patches.DEEPSPEED_FORWARD, _before_deepspeed)
    for patch, listener in gathers.listeners(_before_gather).items():
        listen(patch, listener, fsdp if patch.module.startswith(fsdp) else "")
    for patch in _patches.FSDP2_SETTERS:
        listen(patch, hooks.before_own_collective, is_optional=True)
    listen(_patches.DEEPSPEED_LOAD, _load_checkpoint)
    if mode is Mode.SYNC:
        _patches.BEFORE_STEP.add(_before_step)
    else:
        listen(_patches.DDP_JOIN, _before_join)
    if mode.chooses:
        listen(_patches.DEEPSPEED_SAVE, _save_checkpoint)
        listen(_patches.FSDP1_HOOK, hooks.give_way)
    if mode.chooses or not options.is_dense:
        listen(_patches.DDP_HOOK, hooks.register)
    # Only residuals follow a loss scale. In scaler.scale(model(x)), Python looks scale() up before
    # the model is taken over.
    if mode is not Mode.SYNC and options.choice.can_keep_state:
        listen(_patches.LOSS_SCALE, first_pass.note_scaler)
        listen(_patches.SHARDED_LOSS_SCALE, first_pass.note_scaler)
