"""Every change that Tersum makes to the whole process. docs/reference/pytorch.md lists them.

A patch is in place while it has listeners. The last one to leave takes it away, and undo() takes
all away.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
import weakref
from collections.abc import Callable
from typing import Any

import torch

Function = Callable[..., Any]
Undo = Callable[[], object]
Wrap = Callable[[Function, list[Function]], Function]  # of the original and the listeners

ALL: list[Patch] = []


class Patch:
    """Of one function, whose dotted name is `module`.`path`."""

    def __init__(self, module: str, path: str, wrap: Wrap, aliases_in: str = "") -> None:
        """aliases_in: a package whose modules have imported the function by its name."""
        self.module, self.name = module, f"{module}.{path}"
        self._path, self._wrap, self._package = path, wrap, aliases_in
        self._listeners: list[Function] = []
        self._undo: Undo | None = None
        ALL.append(self)

    def add(self, listener: Function) -> Undo:
        """Returns what removes the listener again."""
        if self._undo is None:
            self._listeners = []
            self._undo = self._install(self._listeners)
        listeners = self._listeners
        listeners.append(listener)

        def remove() -> None:
            if listener in listeners:
                listeners.remove(listener)
                if not listeners:
                    self.undo()

        return remove

    def add_method(self, method: Function) -> Undo:
        """add(), for as long as the method's object lives. It is not compiled."""
        reference = weakref.WeakMethod(method)

        @uncompiled
        def listener(*arguments: Any, **keywords: Any) -> Any:
            living = reference()
            return living and living(*arguments, **keywords)

        remove = weakref.finalize(method.__self__, self.add(listener))  # type: ignore[attr-defined]
        remove.atexit = False
        return remove

    @property
    def is_active(self) -> bool:
        """Whether it is in place."""
        return self._undo is not None

    def undo(self) -> None:
        """Where another library has wrapped ours since, ours stays inside, and does nothing."""
        undo, self._undo = self._undo, None
        self._listeners.clear()
        if undo is not None:
            undo()

    def _find(self) -> tuple[Any, str]:
        *owners, name = self._path.split(".")
        with contextlib.suppress(ImportError, AttributeError):
            module = sys.modules.get(self.module) or importlib.import_module(self.module)
            if hasattr(owner := functools.reduce(getattr, owners, module), name):
                return owner, name
        raise RuntimeError(
            f"Tersum needs {self.name}, which this release of {self.module.partition('.')[0]} "
            "lacks: update Tersum, or install a release that docs/guide/install.md names"
        )

    def _aliases(self, function: Function) -> list[tuple[Any, str]]:
        return [
            (module, name)
            for module_name, module in list(sys.modules.items() if self._package else ())
            if module is not None and module_name.startswith(self._package)
            for name, value in list(vars(module).items())
            if value is function
        ]

    def _install(self, listeners: list[Function]) -> Undo:
        place = self._find()
        original = getattr(*place)
        ours = functools.wraps(original)(self._wrap(original, listeners))

        def replace(old: Function, new: Function) -> None:
            for owner, name in place, *self._aliases(old):
                if getattr(owner, name) is old:
                    setattr(owner, name, new)

        replace(original, ours)
        return functools.partial(replace, ours, original)


class _Hook(Patch):
    """A hook for the whole process, for which the function at `path` registers."""

    def _install(self, listeners: list[Function]) -> Undo:
        undo: Undo = getattr(*self._find())(self._wrap(lambda *_: None, listeners)).remove
        return undo


def uncompiled(function: Function) -> Function:
    """torch.compiler.disable(), without importing the compiler before the first call."""
    result: Function = torch._disable_dynamo(function)
    return result


def _call_all(listeners: list[Function], /, *arguments: Any, **keywords: Any) -> None:
    for listener in list(listeners):
        listener(*arguments, **keywords)


def _before(
    original: Function, listeners: list[Function], tell: Function | None = None
) -> Function:
    """Listeners get the call's arguments first."""
    tell = tell or uncompiled(_call_all)

    def both(*arguments: Any, **keywords: Any) -> Any:
        tell(listeners, *arguments, **keywords)
        return original(*arguments, **keywords)

    return both


def _after(original: Function, listeners: list[Function]) -> Function:
    """Listeners get the result, and then the call's positional arguments."""

    def both(*arguments: Any, **keywords: Any) -> Any:
        result = original(*arguments, **keywords)
        _call_all(listeners, result, *arguments)
        return result

    return both


def _around(original: Function, listeners: list[Function]) -> Function:
    """A listener gets the original, and then the call's arguments. It makes the call."""

    def call(*arguments: Any, **keywords: Any) -> Any:
        return functools.reduce(
            lambda inner, listener: functools.partial(listener, inner), listeners, original
        )(*arguments, **keywords)

    return call


def _with_limits(original: Function, listeners: list[Function]) -> Function:
    """Gradients are clipped to listener(parameters, max_norm, total_norm)."""

    @uncompiled
    def choose(parameters: list[torch.Tensor], limit: float, norm: torch.Tensor) -> float:
        for listener in list(listeners):
            limit = listener(parameters, float(limit), norm)
        return limit

    def clip(parameters: Any, max_norm: Any, total_norm: Any, *more: Any, **named: Any) -> Any:
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        return original(listed, choose(listed, max_norm, total_norm), total_norm, *more, **named)

    return clip


def _with_skips(original: Function, listeners: list[Function]) -> Function:
    """If listener(optimizer, has_overflow) is true, the scaler acts as after an overflow."""

    def deciding(scaler: Any, optimizer: Any, state: Any, *arguments: Any, **keywords: Any) -> Any:
        overflows = state["found_inf_per_device"].values()
        for listener in list(listeners):
            if listener(optimizer, lambda: any(overflow.item() for overflow in overflows)):
                for overflow in overflows:
                    overflow.fill_(1)
        return original(scaler, optimizer, state, *arguments, **keywords)

    return deciding


_OPTIMIZER, _C10D = "torch.optim.optimizer", "torch.distributed.distributed_c10d"
_DDP, _FSDP = "torch.nn.parallel.distributed", "torch.distributed.fsdp"
_plainly_before = functools.partial(_before, tell=_call_all)

# compress() with residuals
CLIPPING = Patch(
    "torch.nn.utils.clip_grad", "_clip_grads_with_norm_", _with_limits, "torch.nn.utils"
)
LOSS_SCALE = Patch("torch.amp", "GradScaler.scale", _before)
SHARDED_LOSS_SCALE = Patch(f"{_FSDP}.sharded_grad_scaler", "ShardedGradScaler.scale", _before)
NEW_OPTIMIZER = Patch(_OPTIMIZER, "Optimizer.__init__", _after)
LOADED_OPTIMIZER = Patch(_OPTIMIZER, "Optimizer.load_state_dict", _after)

# compress() with DeepSpeed
ZERO_WEIGHTS = Patch("deepspeed.runtime.utils", "all_gather_dp_groups", _around, "deepspeed.")
ZERO_MODIFIED = Patch("deepspeed.runtime.zero", "GatheredParameters._exit", _around)

# sync() and DeMo. No hook tells of a step that a scaler skips.
SCALED_STEP = Patch("torch.amp", "GradScaler._maybe_opt_step", _with_skips)
BEFORE_STEP = _Hook(_OPTIMIZER, "register_optimizer_step_pre_hook", _before)
NEW_DDP = Patch(_DDP, "DistributedDataParallel.__init__", _after)  # and the launcher's on forward()

# With GPUs; and for the warning of a TERSUM_COMPRESSOR that nothing uses
NEW_GROUP = Patch(_C10D, "_register_process_group", _after)
AFTER_STEP = _Hook(_OPTIMIZER, "register_optimizer_step_post_hook", _before)

# The launcher
EXIT = Patch("sys", "exit", _plainly_before)
DDP_FORWARD = Patch(_DDP, "DistributedDataParallel._pre_forward", _before)
DDP_JOIN = Patch(_DDP, "DistributedDataParallel.join_hook", _before)
DDP_HOOK = Patch(_DDP, "DistributedDataParallel.register_comm_hook", _around)
FSDP1_FORWARD = Patch(_FSDP, "FullyShardedDataParallel.forward", _before)
FSDP2_FORWARD = Patch(f"{_FSDP}._fully_shard._fsdp_state", "FSDPState._root_pre_forward", _before)
DEEPSPEED = [
    Patch("deepspeed.runtime.engine", f"DeepSpeedEngine.{name}", _before)
    for name in ("forward", "load_checkpoint")
]
TRAINER = Patch("transformers.trainer", "Trainer.train", _plainly_before)
ACCELERATE = Patch("accelerate.accelerator", "Accelerator.prepare", _after)
LIGHTNING = [
    Patch(package, "strategies.ParallelStrategy.connect", _plainly_before)
    for package in ("lightning.pytorch", "pytorch_lightning")
]
DEFAULT_GROUP = Patch(_C10D, "init_process_group", _around, "torch.distributed")
SUBGROUP = Patch(_C10D, "new_group", _around, "torch.distributed")

_awaited: list[Undo] = []


def when_imported(patch: Patch, listener: Function, module: str = "") -> None:
    """Adds the listener once the program has imported `module`; by default the patch's own."""
    from .torch._launcher.site._tersum_imports import after_import

    _awaited.append(after_import(module or patch.module, lambda: patch.add(listener)))


def active() -> list[str]:
    """The functions of other libraries that Tersum has patched in this process."""
    return [patch.name for patch in ALL if patch.is_active]


def undo() -> None:
    """Takes all of Tersum's patches out of this process. Call it on all ranks, between steps.

    The launcher then takes no further model over. Models keep their compression, but residuals no
    longer follow clipping, loss scales and rollbacks: close() them first.
    """
    while _awaited:
        _awaited.pop()()
    for patch in ALL:
        patch.undo()
