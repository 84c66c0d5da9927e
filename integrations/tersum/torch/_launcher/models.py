"""Finds the wrapped models of a program, and their optimizers.

A model is taken over at its first forward pass with gradients. By then its optimizers exist, and
the program has done with it what it does itself: its own call of compress() or sync() wins.
"""

from __future__ import annotations

import functools
import gc
import sys
import weakref
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from .. import _gradients
from .._attach import Attachment, Options, attach, attachment_of, log, optimizers_of, private
from .._optim import demo
from .._sync.hooks import listeners
from .._wrappers import is_sharded, unwrap_model
from . import optimizer_state
from .site._tersum_imports import after_import

_COMPRESSING_HOOKS = ("default_hooks", "powerSGD_hook", "quantization_hooks")

_optimizers: weakref.WeakKeyDictionary[Optimizer, None] = weakref.WeakKeyDictionary()  # in order
_taken: weakref.WeakSet[Any] = weakref.WeakSet()
_left: weakref.WeakSet[Any] = weakref.WeakSet()  # to the program
_syncs: weakref.WeakSet[Any] = weakref.WeakSet()  # those that the launcher has made
_carriers: weakref.WeakKeyDictionary[Any, optimizer_state.Carrier] = weakref.WeakKeyDictionary()
saved_by_framework: weakref.WeakSet[Any] = weakref.WeakSet()


def _is_the_programs(model: Any) -> bool:
    """Whether the program has called compress() or sync() itself, or trains with DeMo."""
    try:
        _gradients.exchange_of(model)
    except ValueError:
        own = set(model.parameters())
        if listeners or demo.living:
            gc.collect()  # all ranks must see the same ones
        if optimizers_of(own, demo.living):
            return True
        synced = [one for one in listeners if one not in _syncs]
        return any(not own.isdisjoint(one.model.parameters()) for one in synced)
    return True


def _optimizers_of(model: Any) -> list[Any]:
    for module in filter(is_sharded, model.modules()):
        module.reshard()  # after an evaluation the root has other parameters than its optimizer
    if len(optimizers_of(model.parameters(), _optimizers)) > 1:
        gc.collect()
    return optimizers_of(model.parameters(), _optimizers)


def take_over(model: Any, optimizers: Any, options: Options) -> Attachment | None:
    """None if the program sees to the model itself. Collective, the first time.

    optimizers: None if the caller does not know them.
    """
    model = unwrap_model(model)
    if model in _taken:
        return attachment_of(model) if optimizers is None else attach(model, optimizers, options)
    hooks = [] if options.sync else private.communication_hooks(model)
    if model in _left or _is_the_programs(model) or (hooks and options.is_dense):
        _left.add(model)
        return None
    if hooks:
        raise ValueError(
            f"the program gives its model the communication hook {hooks[0].__name__}, and DDP has "
            "room for one: take it out, or start the program without Tersum's launcher"
        )
    made = attach(model, _optimizers_of(model) if optimizers is None else optimizers, options)
    _taken.add(model)
    if options.sync:
        _syncs.add(made.source)
    return made


def _before_forward(options: Options, model: Any) -> None:
    if not torch.is_grad_enabled() or model in _left:
        return
    if model not in _taken and (attachment := take_over(model, None, options)):
        if model not in saved_by_framework:
            _carriers[model] = optimizer_state.Carrier(attachment, _optimizers)
    if model in _carriers:
        _carriers[model].before_forward()


def _on_optimizer(optimizer: Optimizer, _: None) -> None:
    if optimizer not in _optimizers:
        _optimizers[optimizer] = None
        optimizer_state.watch(optimizer)


def _drop_compressing_hooks() -> None:
    """PyTorch's own hooks do the job that the user now gives to Tersum."""
    register = DistributedDataParallel.register_comm_hook

    @functools.wraps(register)
    def register_others(model: Any, state: Any, hook: Any) -> None:
        package, _, module = getattr(hook, "__module__", "").rpartition(".")
        if not (package.startswith("torch.") and module in _COMPRESSING_HOOKS):
            register(model, state, hook)
        elif model.process_group.rank() == 0:
            log.warning("tersum: takes the place of the program's %s", hook.__name__)

    DistributedDataParallel.register_comm_hook = register_others  # type: ignore[assignment]


def _watch_deepspeed(options: Options) -> None:
    kind = sys.modules["deepspeed.runtime.engine"].DeepSpeedEngine

    def start(engine: Any, /, *_: Any, **__: Any) -> None:
        # A teacher or a reference model has no optimizer, but may get a stand-in from DeepSpeed.
        trains = getattr(engine, "basic_optimizer", engine.optimizer) is not None
        if trains and engine not in _taken and engine not in _left:
            take_over(engine, [], options)

    for name in "forward", "load_checkpoint":
        private.before(kind, name, private.uncompiled(start))


def watch(options: Options) -> None:
    """For the whole process."""
    start = functools.partial(_before_forward, options)
    private.after(Optimizer, "__init__", _on_optimizer)
    private.before_ddp_forward(start)
    after_import("torch.distributed.fsdp", lambda: private.before_sharded_forward(start))
    after_import("deepspeed.runtime.engine", lambda: _watch_deepspeed(options))
    if not options.is_dense:
        _drop_compressing_hooks()
