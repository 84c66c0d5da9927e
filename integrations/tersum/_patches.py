"""Holds every process-wide patch that Tersum makes. docs/design/patches.md lists them.

A patch is installed while it has listeners. Removing its last listener removes the patch, and
undo() removes all patches.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
import traceback
import weakref
from collections.abc import Callable
from types import CodeType, ModuleType
from typing import Any

import torch

Function = Callable[..., Any]
Undo = Callable[[], object]


class Listeners(list[Function]):
    """The functions that a patch calls."""

    breaks_graphs = False  # One of them must run even where torch.compile() inlines the patch.


# A Wrap builds the replacement function from the original and the list of listeners.
Wrap = Callable[[Function, Listeners], Function]
ALL: list[Patch] = []
# Maps each removed wrapper to the function that it calls. Two patches may wrap the same function.
_REMOVED: weakref.WeakKeyDictionary[Function, Function] = weakref.WeakKeyDictionary()


class Patch:
    """A removable monkey patch that makes a function of another package call our listeners."""

    def __init__(self, module: str, path: str, wrap: Wrap, aliases_in: str = "") -> None:
        """Describes the patch and lists it in ALL. Nothing is patched until add() is called.

        module, path: the function's module, and its dotted name in there, as in "GradScaler.scale".
        wrap: builds the replacement from the original function and the list of listeners.
        aliases_in: a package whose imported aliases of the function are patched too.
        """
        self.module, self.name = module, f"{module}.{path}"
        self._path, self._wrap, self._package = path, wrap, aliases_in
        self._listeners = Listeners()
        self._undo: Undo | None = None
        ALL.append(self)

    def add(self, listener: Function, only_looks: bool = False) -> Undo:
        """Adds a listener, installs the patch if needed, and returns a function that removes it.

        The patched function calls the listener in the way that `wrap` defines. Removing the last
        listener uninstalls the patch. Raises RuntimeError if the function does not exist.

        only_looks: If True, the listener is left out where torch.compile() traces the whole
            function, so that it adds no graph break.
        """
        if self._undo is None:
            self._listeners = Listeners()
            self._undo = self._install(self._listeners)
        listeners = self._listeners
        listeners.append(listener)
        listeners.breaks_graphs |= not only_looks

        def remove() -> None:
            """Removes the listener, if present, and uninstalls the patch if it was the last."""
            if listener in listeners:
                listeners.remove(listener)
                if not listeners:
                    self.undo()

        return remove

    def add_method(self, method: Function, only_looks: bool = False) -> Undo:
        """Adds a bound method as a listener, for as long as its object lives.

        torch.compile() does not trace the method. Returns a function that removes it.
        """
        reference = weakref.WeakMethod(method)

        @uncompiled
        def listener(*arguments: Any, **keywords: Any) -> Any:
            """Returns the method's result, or None if its object has been freed."""
            living = reference()
            return living and living(*arguments, **keywords)

        undo = self.add(listener, only_looks)
        remove = weakref.finalize(method.__self__, undo)  # type: ignore[attr-defined]
        remove.atexit = False
        return remove

    @property
    def is_active(self) -> bool:
        """Whether the patch is installed."""
        return self._undo is not None

    @property
    def listener_count(self) -> int:
        """The number of functions that the patch calls."""
        return len(self._listeners)

    @property
    def exists(self) -> bool:
        """Whether the function's module is imported, and this release has the function."""
        with contextlib.suppress(RuntimeError):
            return self.module in sys.modules and bool(self._find())
        return False

    @property
    def can_be_imported(self) -> bool:
        """Whether the function exists, once its module has been imported by this call."""
        with contextlib.suppress(RuntimeError):
            return bool(self._find())
        return False

    @property
    def is_around(self) -> bool:
        """Whether its listeners get the patched function, and call that themselves."""
        return self._wrap is _around

    def undo(self) -> None:
        """Removes all listeners, and restores the original function.

        If another library has wrapped our function since, ours stays inside that wrapper and only
        calls the original.
        """
        undo, self._undo = self._undo, None
        self._listeners.clear()
        if undo is not None:
            undo()

    def _find(self) -> tuple[Any, str]:
        """Returns (module or class, attribute name) of the function to patch.

        It imports the module if needed. Raises RuntimeError if the module or function is missing.
        """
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
        """Returns (module, name) for each global that is `function` in the package `aliases_in`.

        It searches only modules that are already imported, and none if `aliases_in` was not given.
        """
        return [
            (module, name)
            for module_name, module in list(sys.modules.items() if self._package else ())
            if module is not None and module_name.startswith(self._package)
            for name, value in list(vars(module).items())
            if value is function
        ]

    def _install(self, listeners: Listeners) -> Undo:
        """Replaces the function and its aliases by a wrapper that calls `listeners`.

        Returns a function that restores the original wherever the wrapper is still in place.
        """
        target = self._find()
        original = getattr(*target)
        ours = functools.wraps(original)(self._wrap(original, listeners))

        def replace(old: Function, new: Function) -> None:
            """Sets the patched attribute and its aliases to `new`, wherever they are `old`."""
            for owner, name in target, *self._aliases(old):
                if getattr(owner, name) is old:
                    setattr(owner, name, new)

        def undo() -> None:
            """Restores the original, without any wrappers inside ours that were removed earlier."""
            _REMOVED[ours] = restored = original
            while restored in _REMOVED:
                restored = _REMOVED[restored]
            replace(ours, restored)

        replace(original, ours)
        return undo


class _Hook(Patch):
    """A patch that registers a global hook through the function at `path`, and wraps nothing."""

    def _install(self, listeners: Listeners) -> Undo:
        """Registers a hook that calls the listeners, and returns a function that removes it."""
        undo: Undo = getattr(*self._find())(self._wrap(lambda *_: None, listeners)).remove
        return undo


class _Call(Patch):
    """A patch of the calls that one module makes to another, with a path like "dist.all_reduce".

    So it also reaches a program that has already imported the calling function by its name.
    """

    def _install(self, listeners: Listeners) -> Undo:
        """Gives the module a stand-in for the other one, and returns a function that undoes it."""
        (callee, name), alias = self._find(), self._path.partition(".")[0]
        stand_in = ModuleType(callee.__name__)
        ours = self._wrap(getattr(callee, name), listeners)
        vars(stand_in).update({name: ours, "__getattr__": functools.partial(getattr, callee)})
        setattr(sys.modules[self.module], alias, stand_in)
        return functools.partial(setattr, sys.modules[self.module], alias, callee)


def uncompiled(function: Function) -> Function:
    """Works like torch.compiler.disable(), but imports the compiler only at the first call."""
    result: Function = torch._disable_dynamo(function)
    return result


def hide_from_compiler(code: CodeType) -> None:
    """Makes torch.compile() run this code as it is, unless it inlines it into another function.

    Its callees may still be compiled. Only the listeners of a patch never are.
    """
    frames: Any = torch._C._dynamo.eval_frame
    action = frames._FrameAction
    callees = action.SKIP if code is _call_all.__code__ else action.DEFAULT
    frames.set_code_exec_strategy(code, frames._FrameExecStrategy(action.SKIP, callees))


def _call_all(listeners: list[Function], /, *arguments: Any, **keywords: Any) -> None:
    """Calls each listener in order with the arguments. A listener may remove itself meanwhile."""
    for listener in list(listeners):
        listener(*arguments, **keywords)


_call_between_graphs = uncompiled(_call_all)


def _tell(listeners: Listeners, /, *arguments: Any, **keywords: Any) -> None:
    """Calls the listeners. In a function that is being compiled, it does so only if it must."""
    if not torch.compiler.is_dynamo_compiling():
        _call_all(listeners, *arguments, **keywords)
    elif listeners.breaks_graphs:
        _call_between_graphs(listeners, *arguments, **keywords)


def _before(original: Function, listeners: Listeners) -> Function:
    """Returns a wrapper that calls the listeners with the call's arguments, then the original."""

    def both(*arguments: Any, **keywords: Any) -> Any:
        """Calls the listeners, and then returns the result of the original function."""
        _tell(listeners, *arguments, **keywords)
        return original(*arguments, **keywords)

    return both


def _after(original: Function, listeners: Listeners) -> Function:
    """Returns a wrapper that calls the original, then the listeners with its result and arguments.

    The wrapper returns the original's result.
    """

    def both(*arguments: Any, **keywords: Any) -> Any:
        """Calls the original function and then the listeners, and returns the original's result."""
        result = original(*arguments, **keywords)
        _tell(listeners, result, *arguments, **keywords)
        return result

    return both


def _enclosing(original: Function, listeners: Listeners) -> Function:
    """Returns a wrapper that calls the listeners with False, the original, and them with True."""

    def all_three(*arguments: Any, **keywords: Any) -> Any:
        """Returns the result of the original function."""
        _tell(listeners, False)
        result = original(*arguments, **keywords)
        _tell(listeners, True)
        return result

    return all_three


def _around(original: Function, listeners: list[Function]) -> Function:
    """Returns a wrapper that returns listener(original, *arguments, **keywords).

    The original runs only if the listener calls it. Several listeners are nested, the last one
    outermost. With none, the wrapper just calls the original.
    """

    def call(*arguments: Any, **keywords: Any) -> Any:
        """Calls the original function through all listeners, the last one outermost."""
        return functools.reduce(
            lambda inner, listener: functools.partial(listener, inner), listeners, original
        )(*arguments, **keywords)

    return call


def _with_max_norm(original: Function, listeners: list[Function]) -> Function:
    """Wraps PyTorch's gradient clipping, so that listeners can change its max_norm.

    Each is called as listener(parameters, max_norm, total_norm), and returns the max_norm to use.
    """

    @uncompiled
    def choose(parameters: list[torch.Tensor], limit: float, norm: torch.Tensor) -> float:
        """Passes max_norm (`limit`) through each listener in turn. `norm` is the total norm."""
        for listener in list(listeners):
            limit = listener(parameters, float(limit), norm)
        return limit

    def clip(parameters: Any, max_norm: Any, total_norm: Any, *more: Any, **named: Any) -> Any:
        """Clips the gradients with the original function, to the max_norm of the listeners."""
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        return original(listed, choose(listed, max_norm, total_norm), total_norm, *more, **named)

    return clip


def _with_skips(original: Function, listeners: list[Function]) -> Function:
    """Wraps GradScaler._maybe_opt_step(), so that a listener can fake an overflow.

    If listener(optimizer, has_overflow) returns true, the scaler skips the optimizer's step and
    lowers its scale as after an overflow. has_overflow() tells whether it has found an inf or NaN.
    """

    def deciding(scaler: Any, optimizer: Any, state: Any, *arguments: Any, **keywords: Any) -> Any:
        """Marks `state` as overflowed if a listener asks for it, and then calls the original."""
        overflows = state["found_inf_per_device"].values()
        for listener in list(listeners):
            if listener(optimizer, lambda: any(overflow.item() for overflow in overflows)):
                for overflow in overflows:
                    overflow.fill_(1)
        return original(scaler, optimizer, state, *arguments, **keywords)

    return deciding


def _after_closure(_: Function, listeners: Listeners) -> Function:
    """Returns a step pre-hook that calls listener(optimizer), after the closure if there is one."""

    def hook(optimizer: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        """Returns the arguments of step(), with a closure that calls the listeners."""
        closure = keywords.get("closure", arguments[1] if len(arguments) > 1 else None)
        if not callable(closure) or isinstance(closure, torch.nn.Module):
            return _tell(listeners, optimizer)

        def telling(*given: Any, **named: Any) -> Any:
            """Returns the result of the closure."""
            result = closure(*given, **named)
            _tell(listeners, optimizer)
            return result

        if "closure" in keywords:
            return arguments, {**keywords, "closure": telling}
        return (arguments[0], telling, *arguments[2:]), keywords

    return hook


class _CompiledUpdates:
    """Notes that an optimizer's step has run inside a compiled graph, where no listener can."""

    is_pending = False


compiled_updates = _CompiledUpdates()


def _after_update(_: Function, listeners: Listeners) -> Function:
    """Returns a step post-hook that calls listener(optimizer), and that adds no graph break."""

    def hook(optimizer: Any, *_: Any) -> None:
        """Calls the listeners, or only sets a flag while torch.compile() traces it."""
        if torch.compiler.is_dynamo_compiling():
            compiled_updates.is_pending = True
        else:
            _call_all(listeners, optimizer)

    return hook


def _after_own_load(original: Function, listeners: Listeners) -> Function:
    """Wraps __setstate__(), to see a load_state_dict() that skips PyTorch's, as bitsandbytes'."""

    def both(optimizer: Any, state: dict[str, Any]) -> None:
        """Calls the listeners as LOADED_OPTIMIZER does, unless that sees the load too."""
        original(optimizer, state)
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
        load = next((one for one in frames if one.f_code.co_name == "load_state_dict"), None)
        if load is not None and load.f_globals.get("__name__") != _OPTIMIZER:
            owner, given, *_ = *map(load.f_locals.get, load.f_code.co_varnames[:2]), None, None
            if owner is optimizer and isinstance(given, dict):  # `state` lacks its further keys.
                groups = [*map(dict, given.get("param_groups", ()))]  # A listener pops our key.
                _tell(listeners, None, optimizer, {**given, "param_groups": groups})

    return both


_OPTIMIZER, _C10D = "torch.optim.optimizer", "torch.distributed.distributed_c10d"
_DDP, _FSDP = "torch.nn.parallel.distributed", "torch.distributed.fsdp"
_ENGINE, _OFFLOAD = "deepspeed.runtime.engine", "deepspeed.runtime.zero.parameter_offload"

# compress() uses these when it has residuals, and the first also for accumulation="local".
CLIPPING = Patch(
    "torch.nn.utils.clip_grad", "_clip_grads_with_norm_", _with_max_norm, "torch.nn.utils"
)
JOIN = Patch("torch.distributed.algorithms.join", "Join.__enter__", _before)
LOSS_SCALE = Patch("torch.amp", "GradScaler.scale", _before)
SHARDED_LOSS_SCALE = Patch(f"{_FSDP}.sharded_grad_scaler", "ShardedGradScaler.scale", _before)
NEW_OPTIMIZER = Patch(_OPTIMIZER, "Optimizer.__init__", _after)
LOADED_OPTIMIZER = Patch(_OPTIMIZER, "Optimizer.load_state_dict", _after)
SELF_LOADED_OPTIMIZER = Patch(_OPTIMIZER, "Optimizer.__setstate__", _after_own_load)
SAVED_OPTIMIZER = Patch(_OPTIMIZER, "Optimizer.state_dict", _after)
EXIT_STATUS = Patch("sys", "exit", _before)
DEFAULT_GROUP_CHANGE = Patch(_C10D, "_update_default_pg", _before)  # It gets None at the end.
_DCP = "torch.distributed.checkpoint"
COLLECTIVE_SAVE = Patch(f"{_DCP}.state_dict_saver", "_stateful_to_state_dict", _around)
SAVE_PLAN = Patch(f"{_DCP}.default_planner", "DefaultSavePlanner.set_up_planner", _around)
LOAD_PLAN = Patch(f"{_DCP}.default_planner", "DefaultLoadPlanner.set_up_planner", _before)
GET_STATE = Patch(f"{_DCP}.state_dict", "_get_optim_state_dict", _around)
SET_STATE = Patch(f"{_DCP}.state_dict", "_load_optim_state_dict", _around)
# The watch of a loop uses these, NEW_OPTIMIZER, SCALED_STEP and AFTER_STEP.
BACKWARD = Patch("torch.autograd", "_engine_run_backward", _before)  # It gets only tuples.
AFTER_BACKWARD = Patch("torch.autograd", "_engine_run_backward", _after)
BEFORE_UPDATE = _Hook(_OPTIMIZER, "register_optimizer_step_pre_hook", _after_closure)
REWRITES = [
    Patch("torch.nn.utils.clip_grad", "_clip_grads_with_norm_", _enclosing, "torch.nn.utils"),
    Patch("torch.nn.utils.clip_grad", "clip_grad_value_", _enclosing, "torch.nn.utils"),
    Patch("torch.amp", "GradScaler.unscale_", _enclosing),
    Patch(f"{_FSDP}.sharded_grad_scaler", "ShardedGradScaler.unscale_", _enclosing),
]

# The step meter uses these, BACKWARD, AFTER_BACKWARD and BEFORE_STEP.
UPDATED = _Hook(_OPTIMIZER, "register_optimizer_step_post_hook", _after_update)
NEXT_BATCH = Patch("torch.utils.data.dataloader", "_BaseDataLoaderIter.__next__", _around)
PROFILER_STOP = Patch("torch.autograd.profiler", "_disable_profiler", _before)

# compress() uses these with DeepSpeed.
ZERO_WEIGHTS = Patch("deepspeed.runtime.utils", "all_gather_dp_groups", _around, "deepspeed.")
ZERO_MODIFIED = Patch("deepspeed.runtime.zero", "GatheredParameters.__exit__", _around)

# compress() uses this one for FullyShardedDataParallel with weights="delta".
FSDP1_UNSHARD = Patch(f"{_FSDP}.fully_sharded_data_parallel", "_pre_forward_unshard", _after)

# sync() and DeMo use these, and accumulation="local" both hooks of optimizer steps. No hook reports
# a step that a GradScaler skips.
SCALED_STEP = Patch("torch.amp", "GradScaler._maybe_opt_step", _with_skips)
BEFORE_STEP = _Hook(_OPTIMIZER, "register_optimizer_step_pre_hook", _before)
# The launcher also uses this one, besides its patch of forward().
NEW_DDP = Patch(_DDP, "DistributedDataParallel.__init__", _after)

# The first is used with GPUs, the second to warn of a compressor that nothing uses.
NEW_GROUP = Patch(_C10D, "_register_process_group", _after)
AFTER_STEP = _Hook(_OPTIMIZER, "register_optimizer_step_post_hook", _before)

# The backend "tersum" uses these under TERSUM_SUM_COMPRESSOR.
EXACT_SUMS = [
    Patch("torch.nn.modules._functions", "SyncBatchNorm.backward", _around),
    _Call("torch.distributed.algorithms.model_averaging.utils", "dist.all_reduce", _around),
    Patch("accelerate.local_sgd", "LocalSGD.step", _around),
    Patch("accelerate.local_sgd", "LocalSGD.__exit__", _around),
]

# The launcher uses these, BACKWARD and AFTER_BACKWARD.
EXIT = Patch("sys", "exit", _before)
DDP_FORWARD = Patch(_DDP, "DistributedDataParallel._pre_forward", _before)
DDP_JOIN = Patch(_DDP, "DistributedDataParallel.join_hook", _before)
DDP_HOOK = Patch(_DDP, "DistributedDataParallel.register_comm_hook", _around)
FSDP1_FORWARD = Patch(_FSDP, "FullyShardedDataParallel.forward", _before)
FSDP1_HOOK = Patch(_FSDP, "FullyShardedDataParallel.register_comm_hook", _before)
FSDP2_FORWARD = Patch(f"{_FSDP}._fully_shard._fsdp_state", "FSDPState._root_pre_forward", _before)
FSDP2_UNSHARD = Patch(f"{_FSDP}._fully_shard._fsdp_param_group", "FSDPParamGroup.unshard", _before)
FSDP2_SETTERS = [
    Patch(_FSDP, "FSDPModule.set_custom_all_gather", _before),
    Patch(_FSDP, "FSDPModule.set_custom_reduce_scatter", _before),
    Patch(_FSDP, "FSDPModule.set_custom_all_reduce", _before),
    Patch(_FSDP, "FSDPModule.set_allocate_memory_from_process_group_for_comm", _before),
    Patch(_FSDP, "FSDPModule.set_symm_mem_for_comm", _before),
]
NEW_FSDP1 = Patch(_FSDP, "FullyShardedDataParallel.__init__", _after)
NEW_ENGINE = Patch(_ENGINE, "DeepSpeedEngine.__init__", _after)
ZERO_FETCH = Patch(_OFFLOAD, "DeepSpeedZeRoOffload.pre_sub_module_forward_function", _before)
DEEPSPEED_FORWARD = Patch(_ENGINE, "DeepSpeedEngine.forward", _before)
DEEPSPEED_LOAD = Patch(_ENGINE, "DeepSpeedEngine.load_checkpoint", _around)
DEEPSPEED_SAVE = Patch(_ENGINE, "DeepSpeedEngine.save_checkpoint", _around)
TRAINER = Patch("transformers.trainer", "Trainer.train", _before)
ACCELERATE = Patch("accelerate.accelerator", "Accelerator.prepare", _after)
LIGHTNING = [
    Patch(package, "strategies.ParallelStrategy.connect", _before)
    for package in ("lightning.pytorch", "pytorch_lightning")
]
_GRAPHS = {"torch.cuda": "CUDAGraph", "torch.simgpu": "CUDAGraph", "torch.accelerator": "Graph"}
CAPTURE_BEGIN = [Patch(where, f"{kind}.capture_begin", _before) for where, kind in _GRAPHS.items()]
CAPTURE_END = [Patch(where, f"{kind}.capture_end", _after) for where, kind in _GRAPHS.items()]
NEW_BACKENDS = Patch(_C10D, "_new_process_group_helper", _around)
DEFAULT_GROUP = Patch(_C10D, "init_process_group", _around, "torch.distributed")
SUBGROUP = Patch(_C10D, "new_group", _around, "torch.distributed")


pending: list[Undo] = []  # Each cancels a patch that waits for an import, or a default.


def active() -> list[str]:
    """Returns the dotted names of the functions that Tersum has patched in this process.

    Example:

        print(tersum.torch.patches())
    """
    return list(dict.fromkeys(patch.name for patch in ALL if patch.is_active))


def undo() -> None:
    """Removes all of Tersum's patches from this process. Call it on all ranks, between steps.

    TERSUM_AUTO and `python -m tersum.torch` then compress no further model. Models keep their
    compression, but their error-feedback residuals no longer follow PyTorch's clip_grad_norm_(), a
    GradScaler that Tersum has not seen yet, or a rollback to an earlier checkpoint. So first call
    close() on what compress() has returned.

    Example:

        tersum.torch.unpatch()
        assert not tersum.torch.patches()
    """
    while pending:
        pending.pop()()
    for patch in reversed(ALL):  # Two patches may wrap one function.
        patch.undo()
