"""Finds a program's wrapped models and their optimizers, and takes the models over.

A model is taken over in its first training step. By then its optimizers exist, and the program has
done its own setup: if it has called compress() or sync() itself, that call wins. Until then, and
for good if the model is never trained, only a sharded model's weight all-gathers are taken over.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import threading
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ... import _patches, _torch_private
from ..._tensors import trainable
from .. import _agreement, _compress, _marks, _private_fsdp, _weights
from .._attach import Attachment, Options, attach, attachment_of, log, optimizers_of, others
from .._attach.first_pass import start_in_backward, start_keeping_buffers
from .._deepspeed import trains
from .._gradients.tap import (
    all_parameters,
    communicate,
    refuse_unsupported,
    tap_of,
    trained_parameters,
)
from .._optim import demo
from .._private_parameters import flat_root_about_to_run
from .._sync.hooks import listeners
from .._weights.untrained import Gatherer, gatherer_of
from .._wrappers import is_sharded, parameters_of, unwrap_model
from . import auto, backends, ending, optimizer_state, unwrapped
from .imports import when_imported

_COMPRESSING_HOOKS = ("default_hooks", "powerSGD_hook", "quantization_hooks")

# All optimizers in order of creation, each with the parameters that were trainable then.
_optimizers: weakref.WeakKeyDictionary[Optimizer, list[torch.Tensor]] = weakref.WeakKeyDictionary()
_ddps: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()  # True once it has run
_taken: weakref.WeakSet[Any] = weakref.WeakSet()
_left_alone: weakref.WeakSet[Any] = weakref.WeakSet()  # models that the program handles itself
_syncs: weakref.WeakSet[Any] = weakref.WeakSet()  # those that the launcher has made
_carriers: weakref.WeakKeyDictionary[Any, optimizer_state.Carrier] = weakref.WeakKeyDictionary()
# TERSUM_AUTO's decisions that are not final, and the hooks that DDP gets if it is left alone.
_decisions: weakref.WeakKeyDictionary[Any, auto.Decision] = weakref.WeakKeyDictionary()
_replaced_hooks: weakref.WeakKeyDictionary[Any, tuple[Any, Any]] = weakref.WeakKeyDictionary()
saved_by_framework: weakref.WeakSet[Any] = weakref.WeakSet()


def _is_set_up_by_program(model: Any) -> bool:
    """Returns whether the model already has compress(), the program's own sync(), or DeMo.

    DeMo is an optimizer that communicates by itself. The check may run the garbage collector.
    """
    try:
        _compress.reducer_of(model)
    except ValueError:
        own = set(all_parameters(model))
        if listeners or demo.living:
            gc.collect()  # so that all ranks see the same live objects
        if optimizers_of(own, demo.living):
            return True
        synced = [one for one in listeners if one not in _syncs]
        return any(not own.isdisjoint(all_parameters(one.model)) for one in synced)
    return True


def _optimizers_of(model: Any) -> list[Any]:
    """Returns the live optimizers that update the model, after resharding its FSDP2 modules."""
    for module in filter(is_sharded, model.modules()):
        module.reshard()  # after an evaluation the root has other parameters than its optimizer
    if len(optimizers_of(all_parameters(model), _optimizers)) > 1:
        gc.collect()
    return optimizers_of(all_parameters(model), _optimizers)


def _temporarily_frozen(optimizers: Any) -> list[torch.Tensor]:
    """Returns the parameters of those optimizers whose parameters are all frozen at the moment.

    Only parameters that were trainable when their optimizer was created count. A GAN freezes one
    network like that while it trains the other.
    """
    lists = [_optimizers.get(optimizer, []) for optimizer in optimizers]
    return [p for own in lists if not any(one.requires_grad for one in own) for p in own]


def _is_frozen(model: Any) -> bool:
    """Returns whether the model has no trainable parameter. A DDP model always gives False."""
    is_replicated = isinstance(model, DistributedDataParallel)
    return not (is_replicated or any(one.requires_grad for one in model.parameters()))


def _is_left_alone(model: Any, options: Options) -> bool:
    """Returns whether the program handles the model's communication itself.

    That is so if it uses compress(), sync() or DeMo for the model, or has its own DDP communication
    hook while the options ask for neither compression nor sync(). With compression, such a hook
    raises ValueError, whereas TERSUM_AUTO says that it leaves the model alone. Once the result is
    True, it stays True, and the exit summary lists the model as not counted, unless it has an
    Attachment.
    """
    if model in _left_alone:
        return True
    hooks = [] if options.sync else _torch_private.communication_hooks(model)
    hooks = [hook for hook in hooks if hook is not communicate]
    is_set_up = _is_set_up_by_program(model)
    if hooks and options.is_dense and not is_set_up:
        backends.require_same_start(model.process_group, "sync", "compressor")
    if is_set_up or (hooks and options.is_dense):
        _left_alone.add(model)
        if attachment_of(model) is None:  # a model that an adapter has set up is still counted
            ending.note_left_out(model, "the program handles it itself")
        if auto.spec and dist.get_rank() == 0:
            ending.say(f"leaves {others.name_of(model)} to the program, which has set it up itself")
    elif hooks and auto.spec and not options.problem:
        _left_alone.add(model)
        reason = f"DDP has the communication hook {hooks[0].__name__}, and allows only one"
        auto.leave_alone(model, reason, model.process_group.rank() == 0)
    elif hooks:
        refuse_unsupported(model)  # some of DDP's options bring a hook
        raise ValueError(
            f"the program registers the communication hook {hooks[0].__name__}, and DDP allows "
            "only one: remove it, or start the program without Tersum's launcher"
        )
    if model in _left_alone:
        unwrapped.stop()
    return model in _left_alone


def _called_by_launcher() -> contextlib.AbstractContextManager[None]:
    """Returns the context for collective calls that all ranks must make from their launcher."""
    return _agreement.called_by(is_launcher=True, auto=auto.spec)


def _decide(model: Any, options: Options) -> Options | None:
    """Returns the options that TERSUM_AUTO chooses, or None if the model is to stay as it is.

    That lasts if the model is now among those that are left alone. It is collective.
    """
    if model not in _decisions:
        _decisions[model] = auto.Decision(model, options)
    chosen = _decisions[model].options()
    if _decisions[model].is_left_alone:
        _left_alone.add(model)
        del _decisions[model]
    if model in _replaced_hooks:
        state, hook = _replaced_hooks[model]
        tap_of(model).otherwise = functools.partial(hook, state)
        if chosen is not None:
            _warn_of_replaced(model, hook)
    return chosen


def _before_pass(model: Any) -> None:
    """Does what is due before each forward pass with gradients of a model that is taken over."""
    ending.link_use.sample()
    if model in _decisions and (attachment := attachment_of(model)) is not None:
        if _decisions[model].before_forward(attachment):
            del _decisions[model]


def take_over(model: Any, optimizers: Any, options: Options) -> Attachment | None:
    """Applies compress() or sync() to a wrapped model, unless that is done. Returns its Attachment.

    Returns None if the program handles the model itself, if TERSUM_AUTO leaves it as it is, or
    under sync() if a model other than DDP is frozen. The first call for a model is collective, and
    so is one with new optimizers. Raises ValueError if the program's own DDP communication hook
    prevents compression.

    optimizers: The model's optimizers, which replace those of an earlier call. With None, the first
        call looks them up, and later calls keep them.
    """
    model = unwrap_model(model)
    if model in _taken:
        found = attachment_of(model)
        options = found.options if found and auto.spec else options
        return found if optimizers is None else attach(model, optimizers, options)
    unwrapped.stop()
    if _is_left_alone(model, options) or (options.sync and _is_frozen(model)):
        return None
    optimizers = _optimizers_of(model) if optimizers is None else optimizers
    with contextlib.ExitStack() as thawed:
        for parameter in () if options.sync else _temporarily_frozen(optimizers):
            thawed.enter_context(trainable(parameter))
        with _called_by_launcher():
            chosen = _decide(model, options) if auto.spec and not options.sync else options
            if chosen is None:
                return None
            made = attach(model, optimizers, chosen)
    _taken.add(model)
    if options.sync:
        _syncs.add(made.handle)
    return made


def _start(options: Options, thread: threading.Thread, model: Any) -> None:
    """Applies compress() or sync() to a model during its first training step. Collective.

    It does nothing if that is done, or if take_over() declines. Unless a framework saves Tersum's
    state, it makes optimizer.state_dict() include that. Then it runs the new forward pre-hooks,
    which this step has missed.

    thread: The thread that runs the forward pass. The backward pass may run in another.
    """
    if model in _taken or (attachment := take_over(model, None, options)) is None:
        return
    if model not in saved_by_framework:
        if ranks := _marks.without_launcher(attachment.groups):  # they would have no Carrier
            raise _marks.NoLauncherError.of(ranks)
        _carriers[model] = optimizer_state.Carrier(attachment, _optimizers)
        _carriers[model].before_forward(thread)
    attachment.before_forward()
    if not options.sync:
        attachment.handle._before_forward()


def _before_forward(options: Options, model: Any, /, *_: Any, **__: Any) -> None:
    """Applies compress() or sync() to a model at its first forward pass with gradients.

    For DDP it only schedules that for the backward pass. Before later forward passes, it lets the
    model restore Tersum's state from a loaded optimizer state. It does nothing under no_grad(), if
    `model` is None, or if the program handles the model itself. Raises ValueError if the program's
    own DDP communication hook prevents compression.
    """
    if model is None or not torch.is_grad_enabled() or model in _left_alone:
        return
    if model in _carriers:
        _carriers[model].before_forward(threading.current_thread())
    if model in _taken:
        _before_pass(model)
    if model in _taken or _is_left_alone(model, options):
        return
    start = functools.partial(_start, options, threading.current_thread())
    if not isinstance(model, DistributedDataParallel):
        start(model)
        return
    _note_forward(options, model)
    # One rank may run alone under no_sync(), so then the optimizer's step starts sync().
    if model.require_backward_grad_sync or not options.sync:
        start_in_backward(model, start, bool(options.sync))


def _note_forward(options: Options, model: Any) -> None:
    """Records that a DDP model has begun to run.

    Under sync(), the first call also restores this rank's own weights from a loaded checkpoint.
    It raises ValueError if only some ranks have sync(), since only the others broadcast buffers.
    """
    if not _ddps.get(model):
        backends.require_same_start(model.process_group, "sync")
    if not _ddps.get(model) and options.sync:
        optimizer_state.load_own_weights(model, options.sync)
    _ddps[model] = True


def _before_join(options: Options, model: Any, /, *_: Any, **__: Any) -> None:
    """Schedules compress() for a DDP model that enters join(), as its forward pass would.

    A rank without a batch runs no forward pass. It does nothing if the model is set up already.
    """
    if model not in _taken:
        _before_forward(options, model)


def _take_weights(options: Options, model: Any) -> None:
    """Makes Tersum run a sharded model's weight all-gathers, and leaves its gradients alone.

    It does nothing if Tersum or the program handles the model already. Otherwise it is collective.
    TERSUM_AUTO does it only beside a trained model, and only if sending changes pays.
    """
    weights = options.weights
    if auto.spec and not os.environ.get(_weights.VARIABLE, "").strip():
        if not (weights := auto.weights_of_untrained) or model in _decisions:
            return
    if not (model in _taken or gatherer_of(model) or _is_left_alone(model, options)):
        with _called_by_launcher():
            others.take_weights(model, weights)


def _note_weights(model: Any, outcome: Gatherer | str) -> None:
    """Adds a sharded model that is not being trained to the summary that is printed at exit.

    outcome: The Gatherer that now runs its weight all-gathers, or the reason why it has none. With
        a reason, the summary lists the model as not counted.
    """
    if isinstance(outcome, str):
        ending.note_left_out(model, outcome)
    else:  # a model with an optimizer gets its start line when it is trained
        ever_trained = {one for its in _optimizers.values() for one in its}
        trained = (one for one in model.parameters() if one.requires_grad or one in ever_trained)
        ending.note_weights(model, outcome, is_quiet=bool(optimizers_of(trained, _optimizers)))


def _before_sharded(options: Options, model: Any) -> None:
    """Applies Tersum to an FSDP model whose forward pass is starting.

    If gradients are enabled and the model is trainable or set up already, it calls
    _before_forward(), which applies compress() or sync(). Otherwise Tersum only runs its weight
    all-gathers. It does nothing if `model` is None, or if the program handles it itself.
    """
    if model is None or model in _left_alone:
        return
    if torch.is_grad_enabled() and (model in _taken or not _is_frozen(model)):
        _before_forward(options, model)
    else:
        _take_weights(options, model)


def _before_fsdp1(options: Options, model: Any, /, *_: Any, **__: Any) -> None:
    """Calls _before_sharded() if the FSDP1 module that is about to run is the outermost one."""
    _before_sharded(options, flat_root_about_to_run(model))


def _before_fsdp2(options: Options, state: Any, /, *_: Any, **__: Any) -> None:
    """Calls _before_sharded() if the FSDP2 module that is about to run is the outermost one."""
    _before_sharded(options, _private_fsdp.root_about_to_run(state))


def _before_deepspeed(options: Options, engine: Any, /, *_: Any, **__: Any) -> None:
    """Applies compress() to a DeepSpeed engine, before its forward pass or load_checkpoint().

    For an engine without an optimizer, Tersum only runs ZeRO 3's weight all-gathers. It does
    nothing if the engine is set up already, or if the program handles it itself.
    """
    if engine in _taken and torch.is_grad_enabled() and engine.module.training:
        _before_pass(engine)
    if engine in _taken or engine in _left_alone:
        return
    if trains(engine):
        _marks.met.add(engine.seq_data_parallel_group)  # its optimizer was set up collectively
        optimizer_state.warn_if_loaded_directly(take_over(engine, [], options), engine)
    else:
        _take_weights(options, engine)


def _on_ddp(_: None, model: Any, *__: Any) -> None:
    """Records a newly constructed DDP model, and which of its parameters are trainable."""
    _ddps[model] = False
    trained_parameters(model)


def _before_step(options: Options, optimizer: Any, arguments: Any, keywords: Any) -> None:
    """Applies sync() to the DDP models that `optimizer` updates and that lack it, before a step.

    A model qualifies if it has run a forward pass with gradients, or if the step has a closure:
    sync() must see the start of a step, and a closure runs forward and backward only after that.
    Applying sync() is collective.

    arguments: The positional arguments of step(), beginning with the optimizer.
    keywords: Its keyword arguments.
    """
    has_closure = any(arguments[1:2]) or keywords.get("closure")
    for model, has_run in list(_ddps.items()):
        is_due = (has_run or has_closure) and model not in _taken and model not in _left_alone
        if is_due and optimizers_of(all_parameters(model), [optimizer]):
            if not _is_left_alone(model, options):
                _note_forward(options, model)
                model.require_backward_grad_sync = False
                start = functools.partial(_start, options, threading.current_thread())
                start_keeping_buffers(model, start)


def _on_optimizer(_: None, optimizer: Optimizer, *__: Any) -> None:
    """Records a newly constructed optimizer, and hooks the saving and loading of its state."""
    if optimizer not in _optimizers:
        _optimizers[optimizer] = [one for one in parameters_of(optimizer) if one.requires_grad]
        optimizer_state.watch(optimizer)


def _register_other_hook(register: Any, model: Any, state: Any, hook: Any) -> None:
    """Replaces DDP's register_comm_hook(), and ignores PyTorch's own hooks that Tersum supersedes.

    These are the hooks of default_hooks, powerSGD_hook and quantization_hooks, for which rank 0
    logs a warning. Any other hook goes to `register`, the original method.
    """
    package, _, module = getattr(hook, "__module__", "").rpartition(".")
    if not (package.startswith("torch.") and module in _COMPRESSING_HOOKS):
        register(model, state, hook)
    elif auto.spec:
        _replaced_hooks[model] = state, hook
    else:
        _warn_of_replaced(model, hook)


def _warn_of_replaced(model: Any, hook: Any) -> None:
    """Logs on rank 0 that DDP will not call the program's communication hook."""
    if model.process_group.rank() == 0:
        log.warning("tersum: replaces the program's hook %s", hook.__name__)


def catch_up(living: list[Any]) -> None:
    """Records the optimizers among `living`, which were constructed before watch() was called."""
    found = [one for one in living if Optimizer in type(one).__mro__ and "state" in vars(one)]
    for optimizer in sorted(found, key=lambda one: [p.shape for p in parameters_of(one)]):
        _on_optimizer(None, optimizer)
        optimizer_state.note_unseen_load(optimizer)


def watch(options: Options) -> None:
    """Patches optimizers, DDP, FSDP and DeepSpeed, to apply `options` to each model that runs.

    With compression or sync(), DDP then ignores PyTorch's own communication hooks, with a warning.
    """
    fsdp = _patches.FSDP1_FORWARD.module
    others.observers[:] = [_note_weights]
    _patches.NEW_OPTIMIZER.add(_on_optimizer)
    _patches.NEW_DDP.add(_on_ddp)
    _patches.DDP_CHECK.add(lambda _, group, *__: _marks.met.add(group))
    if options.sync:
        _patches.BEFORE_STEP.add(functools.partial(_before_step, options))
    else:
        _patches.DDP_JOIN.add(functools.partial(_before_join, options))
    _patches.DDP_FORWARD.add(functools.partial(_before_forward, options))
    when_imported(_patches.FSDP1_FORWARD, functools.partial(_before_fsdp1, options))
    when_imported(_patches.FSDP2_FORWARD, functools.partial(_before_fsdp2, options), fsdp)
    # In scaler.scale(model(x)), Python looks scale() up before the model is taken over.
    for patch in _patches.LOSS_SCALE, _patches.SHARDED_LOSS_SCALE:
        when_imported(patch, lambda *_, **__: None)
    for patch in _patches.DEEPSPEED:
        when_imported(patch, functools.partial(_before_deepspeed, options))
    if not options.is_dense:
        _patches.DDP_HOOK.add(_register_other_hook)
