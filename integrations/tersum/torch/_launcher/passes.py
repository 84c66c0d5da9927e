"""Watches the passes of DDP, FSDP and DeepSpeed, for the moment at which to decide on a model."""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from ... import _patches, _torch_private
from .. import _agreement, _compress, _deepspeed, _marks
from .._attach import first_pass, groups_of, is_first_rank, optimizers_of, others
from .._gradients.tap import all_parameters, tap_of, trained_parameters
from .._gradients.zero.checkpoints import Loaded
from .._wrappers import is_deepspeed
from . import ending, models, optimizer_state, settings, sizes, unwrapped
from .models import Status, record_of
from .site._tersum_imports import after_import

_COMPRESSING_HOOKS = ("default_hooks", "powerSGD_hook", "quantization_hooks")
_LATE_HOOK = "the program has now registered a communication hook of its own"


def when_imported(patch: _patches.Patch, listener: _patches.Function, module: str = "") -> None:
    """Calls patch.add(listener) once `module` is imported, or now if it is imported already.

    An empty `module` stands for the module that the patch changes. unpatch() cancels the wait.
    TERSUM_AUTO does without the patch if a framework lacks its function.
    """
    ignored = [RuntimeError] if settings.current.options.may_leave_alone else []

    def add() -> None:
        """Installs the patch."""
        with contextlib.suppress(*ignored):
            patch.add(listener)

    _patches.pending.append(after_import(module or patch.module, add))


def _start(thread: threading.Thread, model: Any) -> None:
    """Decides on a model during its first training step, unless that is done. Collective.

    Unless a framework saves Tersum's state, it makes optimizer.state_dict() include that. Then it
    runs the new forward pre-hooks, which this step has missed.

    thread: The thread that runs the forward pass. The backward pass may run in another.
    """
    record, options = record_of(model), settings.current.options
    if is_deepspeed(model) and not record.is_decided:  # An engine saves Tersum's state itself.
        _marks.met.add(groups_of(model)[0])  # its optimizer was set up collectively
        models.take_over(model, [], options)
    if record.is_decided or (attachment := models.take_over(model, None, options)) is None:
        return
    if not record.is_saved_by_framework:
        if ranks := _marks.without_launcher(attachment.groups):  # they would have no Carrier
            raise _marks.NoLauncherError.of(ranks)
        record.carrier = optimizer_state.Carrier(attachment)
        record.carrier.before_forward(thread)
    attachment.before_forward()
    if not options.sync:
        attachment.handle._before_forward()


def _before_forward(model: Any, /, *_: Any, **__: Any) -> None:
    """Decides on a model at its first forward pass with gradients, or schedules that.

    Before later passes, it lets the model restore Tersum's state from a loaded optimizer state.
    """
    if not torch.is_grad_enabled() or models.gives_way_to_graph(model):
        return
    record, options = record_of(model), settings.current.options
    if record.carrier is not None:
        record.carrier.before_forward(threading.current_thread())
    if record.status is Status.TAKEN:
        ending.link_use.sample()
        ending.steps.before_forward(model)
    elif record.is_decided and settings.current.spec and optimizer_state.has_loaded():
        optimizer_state.release(model)  # or later checkpoints would pass that state on
    if record.is_decided or models.is_left_to_program(model):
        return
    start = functools.partial(_start, threading.current_thread())
    is_ddp = isinstance(model, DistributedDataParallel)
    _note_forward(model)
    if settings.current.chooses or is_deepspeed(model):
        if first_pass.must_start_in_forward(model):
            start(model)
        else:
            first_pass.start_before_backward(model, start)
    elif not is_ddp:
        start(model)
    # One rank may run alone under no_sync(), so then the optimizer's step starts sync().
    elif model.require_backward_grad_sync or not options.sync:
        first_pass.start_in_backward(model, start, bool(options.sync))


def _note_forward(model: Any) -> None:
    """Records that a model has begun to run.

    For DDP under sync(), the first call also restores this rank's own weights from a checkpoint. It
    raises ValueError if only some ranks have sync(), since only the others broadcast buffers.
    """
    record, method = record_of(model), settings.current.options.sync
    if record.status is Status.SEEN and isinstance(model, DistributedDataParallel):
        _agreement.require_same_start(model.process_group, "sync")
        if method:
            optimizer_state.load_own_weights(model, method)
    record.status = Status.WAITING


def _before_join(model: Any, /, *_: Any, **__: Any) -> None:
    """Handles a DDP model that enters join(), which all ranks do, but maybe without any pass."""
    if settings.current.chooses:
        with torch.enable_grad():
            _start(threading.current_thread(), model)
    elif not record_of(model).is_decided:
        _before_forward(model)


def _before_sharded(root: Any, first: Any, /, *_: Any, **__: Any) -> None:
    """Handles the forward pass of the FSDP model root(first), which is None for an inner module."""
    if (model := root(first)) is None or models.gives_way_to_graph(model):
        return
    if torch.is_grad_enabled() and (record_of(model).is_decided or not models.is_frozen(model)):
        _before_forward(model)
    else:
        models.take_weights(model)


def _before_deepspeed(engine: Any, /, *_: Any, **__: Any) -> None:
    """Handles the forward pass of a DeepSpeed engine. Under ZeRO 3, an evaluation decides too."""
    if models.gives_way_to_graph(engine):
        return
    if not _deepspeed.trains(engine):
        models.take_weights(engine)
    elif not record_of(engine).is_decided and first_pass.must_start_in_forward(engine):
        with torch.inference_mode(False):
            _start(threading.current_thread(), engine)
    else:
        _before_forward(engine)


def _load_checkpoint(load: Any, engine: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Runs DeepSpeed's `load`. TERSUM_AUTO does not decide here, since ranks may load in turns."""
    record = record_of(engine)
    if not settings.current.chooses and _deepspeed.trains(engine):
        _start(threading.current_thread(), engine)
    path, client_state = load(engine, *arguments, **keywords)
    if path is not None and not record.is_decided:
        given = inspect.signature(load).bind(engine, *arguments, **keywords).arguments
        record.loaded = Loaded.of(path, client_state, given.get("load_module_only", False))
    return path, client_state


def _save_checkpoint(save: Any, engine: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Runs DeepSpeed's collective `save`. It first decides, if a loaded state would be lost."""
    record = record_of(engine)
    if record.is_decided or record.loaded is None or not _deepspeed.trains(engine):
        return save(engine, *arguments, **keywords)
    _start(threading.current_thread(), engine)
    ours = vars(engine).get("save_checkpoint") if record.status is Status.TAKEN else None
    return ours(*arguments, **keywords) if ours else save(engine, *arguments, **keywords)


def _on_ddp(_: None, model: Any, *__: Any) -> None:
    """Records a newly constructed DDP model, and which of its parameters are trainable."""
    record_of(model)
    trained_parameters(model)
    if settings.current.options.may_leave_alone and _torch_private.uses_python_reducer(model):
        unwrapped.stop()
        reason = "Tersum needs DDP's buckets: do not set optimize_ddp='python_reducer'"
        models.leave_alone(model, reason, is_first_rank(groups_of(model)))


def _before_step(optimizer: Any, arguments: Any, keywords: Any) -> None:
    """Applies sync() to the DDP models that `optimizer` updates and that lack it, before a step.

    A model qualifies if it has run a forward pass with gradients, or if the step has a closure:
    sync() must see the start of a step, and a closure runs forward and backward only after that.
    Applying sync() is collective.
    """
    has_closure = any(arguments[1:2]) or keywords.get("closure")
    for model, record in list(models.records.items()):
        is_due = record.status is Status.WAITING or (has_closure and record.status is Status.SEEN)
        if not (is_due and isinstance(model, DistributedDataParallel)):
            continue
        if optimizers_of(all_parameters(model), [optimizer]):
            if not models.is_left_to_program(model):
                _note_forward(model)
                model.require_backward_grad_sync = False
                start = functools.partial(_start, threading.current_thread())
                first_pass.start_keeping_buffers(model, start)


def _gives_way(model: Any, /, *_: Any, **__: Any) -> bool:
    """Leaves a model alone after all for the program's hook, if TERSUM_AUTO alone has taken it."""
    if record_of(model).status is not Status.TAKEN or not settings.current.options.may_leave_alone:
        return False
    models.leave_alone(model, _LATE_HOOK, is_first_rank(groups_of(model)))
    return True


def _register_hook(register: Any, model: Any, state: Any, hook: Any) -> None:
    """Replaces DDP's register_comm_hook(), which is `register`.

    PyTorch's own hooks that a compressor supersedes are ignored, with a warning. TERSUM_AUTO keeps
    them until it has decided.
    """
    record, (options, spec, *_) = record_of(model), settings.current
    package, _, module = getattr(hook, "__module__", "").rpartition(".")
    # The other hooks may send less than Tersum would, and the trial cannot time them.
    modules = _COMPRESSING_HOOKS[:1] if options.may_leave_alone else _COMPRESSING_HOOKS
    is_superseded = package.startswith("torch.") and module in modules
    is_plain = spec and record.status is Status.LEFT_ALONE and not _compress.is_compressed(model)
    if is_superseded and not (options.is_dense or is_plain):
        if "16" in hook.__name__:
            sizes.with_16_bit_hook.add(model)
        if settings.current.chooses and not record.is_decided:
            record.hook = state, hook
        else:
            models.warn_of_replaced(model, hook)
    elif _gives_way(model):
        tap_of(model).otherwise = functools.partial(hook, state)
    else:
        register(model, state, hook)


def watch() -> None:
    """Patches optimizers, DDP, FSDP and DeepSpeed, to apply the settings to each model."""
    fsdp, (options, spec, *_) = _patches.FSDP1_FORWARD.module, settings.current
    others.observers[:] = [models.note_weights]
    _patches.NEW_OPTIMIZER.add(optimizer_state.watch)
    _patches.NEW_DDP.add(_on_ddp)
    _patches.DDP_CHECK.add(lambda _, group, *__: _marks.met.add(group))
    if options.sync:
        _patches.BEFORE_STEP.add(_before_step)
    else:
        _patches.DDP_JOIN.add(_before_join)
    forward = _patches.DDP_FORWARD_WITH_BUCKETS if options.may_leave_alone else _patches.DDP_FORWARD
    forward.add(_before_forward)
    for patch, root in others.FSDP_ROOTS.items():
        when_imported(patch, functools.partial(_before_sharded, root), fsdp)
    # In scaler.scale(model(x)), Python looks scale() up before the model is taken over.
    for patch in _patches.LOSS_SCALE, _patches.SHARDED_LOSS_SCALE:
        when_imported(patch, lambda *_, **__: None)
    when_imported(_patches.DEEPSPEED_FORWARD, _before_deepspeed)
    when_imported(_patches.DEEPSPEED_LOAD, _load_checkpoint)
    if spec:
        when_imported(_patches.DEEPSPEED_SAVE, _save_checkpoint)
        when_imported(_patches.FSDP1_HOOK, _gives_way)
    if spec or not options.is_dense:
        _patches.DDP_HOOK.add(_register_hook)
