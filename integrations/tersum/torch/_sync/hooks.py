"""Notifies sync() before and after each optimizer step, even one that a GradScaler skips."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch.optim import Optimizer

from ... import _patches, _torch_private
from .. import _registry
from .._wrappers import parameters_of, unwrap_optimizer


class Listener(Protocol):
    """The interface of an object that is notified of optimizer steps."""

    def notice(self, optimizer: Optimizer) -> None:
        """Is called before any optimizer of the process steps, whichever model it trains."""

    def before_step(self, optimizer: Optimizer) -> bool:
        """Is called before a hooked optimizer steps. Returns whether the step needs combine()."""

    def combine(self, optimizer: Optimizer, has_overflow: bool) -> bool:
        """Averages the gradients over the ranks. Returns whether the step is to be skipped.

        `has_overflow` tells whether a GradScaler has found an infinity or a NaN on this rank.
        """

    def after_step(self, optimizer: Optimizer) -> None:
        """Is called after the step has been made or skipped."""


listeners = _registry.syncs
_hooks: weakref.WeakKeyDictionary[Optimizer, list[weakref.ref[StepHooks]]] = (
    weakref.WeakKeyDictionary()
)


def hooks_of(optimizer: Optimizer) -> list[StepHooks]:
    """Returns the optimizer's StepHooks, in the order in which they were created."""
    return [hooks for reference in _hooks.get(optimizer, ()) if (hooks := reference())]


class _Keywords(dict[str, Any]):
    """The keyword arguments of one call of step(), in a dict that can be weakly referenced.

    It is freed when that call ends, even by an exception, which tells whether step() is running.
    """


class StepHooks:
    """Hooks on one optimizer that call a listener before and after each of its steps."""

    def __init__(self, listener: Listener, optimizer: Optimizer) -> None:
        """Hooks step() and load_state_dict() of the optimizer, which keeps this object alive."""
        self.listener = listener
        self.is_combined = False  # the hook of a GradScaler has already prepared this step
        self.has_new_state = True  # the optimizer is new, or has been loaded, since its last step
        self._depth = 0  # a step() may call that of its base class, which runs the hooks too
        self._call: Callable[[], _Keywords | None] = lambda: None  # the outermost one
        self._handles = [
            optimizer.register_step_pre_hook(self._before),
            optimizer.register_step_post_hook(self._after),
            optimizer.register_load_state_dict_post_hook(self._on_load),
        ]
        _hooks.setdefault(optimizer, []).append(weakref.ref(self))

    def remove(self, optimizer: Optimizer) -> None:
        """Removes the hooks from the optimizer."""
        for handle in self._handles:
            handle.remove()
        _hooks[optimizer].remove(weakref.ref(self))

    def is_stepping(self) -> bool:
        """Returns whether the optimizer's step() is running."""
        return self._depth > 0 and self._call() is not None

    def _on_load(self, _: Optimizer) -> None:
        """Records that the optimizer's load_state_dict() has been called."""
        self.has_new_state = True

    @_patches.uncompiled
    def _before(self, optimizer: Optimizer, arguments: Any, keywords: Any) -> Any:
        """Notifies the listener before the outermost step(), and averages gradients if it asks.

        It does neither if a GradScaler's hook has done so for this step. If step() has a closure,
        the averaging follows that closure. Returns the (args, kwargs) for step(), or None in a
        nested call, such as that of a base class.
        """
        # A traceback may keep a call alive that has failed.
        if self.is_stepping() and self._depth < _torch_private.steps_with_hooks(type(optimizer)):
            self._depth += 1
            return None
        self._depth = 0
        keywords = keywords if isinstance(keywords, _Keywords) else _Keywords(keywords)
        is_combined, self.is_combined = self.is_combined, False
        if not is_combined and self.listener.before_step(optimizer):
            closure = arguments[1] if len(arguments) > 1 else keywords.get("closure")
            if not callable(closure):
                self._combine(optimizer)
            elif len(arguments) > 1:
                arguments = optimizer, self._with_combine(optimizer, closure), *arguments[2:]
            else:
                keywords["closure"] = self._with_combine(optimizer, closure)
        self._depth, self._call = 1, weakref.ref(keywords)
        return arguments, keywords

    @_patches.uncompiled
    def _combine(self, optimizer: Any) -> None:
        """Lets the listener average the gradients over the ranks. Collective.

        A GradScaler leaves unscaling and skipping to a fused optimizer. For such an optimizer, this
        unscales the gradients first, and sets its `found_inf` if any rank has an overflow.
        """
        overflow = getattr(optimizer, "found_inf", None)
        if getattr(optimizer, "grad_scale", None) is not None:  # the ranks' scales may differ
            for parameter in parameters_of(optimizer):
                if parameter.grad is not None:
                    parameter.grad.div_(optimizer.grad_scale.to(parameter.device))
            optimizer.grad_scale = None
        if self.listener.combine(optimizer, bool(overflow)) and overflow is not None:
            overflow.fill_(1)

    def _with_combine(self, optimizer: Any, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Returns a function that calls `closure`, averages the gradients, and returns the loss.

        That function raises ValueError at its second call. For LBFGS with max_iter above 1, which
        would make one, the error is raised at once.
        """
        refusal = (
            f"{type(optimizer).__name__} calls its closure more than once per step, and the count "
            "may differ between ranks: use a method that averages parameters, such as local:steps=1"
        )
        if isinstance(optimizer, torch.optim.LBFGS) and optimizer.param_groups[0]["max_iter"] > 1:
            raise ValueError(refusal)
        losses: list[Any] = []

        def combining() -> Any:
            """Runs the closure, averages gradients, and returns the loss. A second call raises."""
            if losses:
                raise ValueError(refusal)
            losses.append(closure())
            self._combine(optimizer)
            return losses[0]

        return combining

    @_patches.uncompiled
    def _after(self, optimizer: Optimizer, *_: Any) -> None:
        """Notifies the listener when the outermost step() has returned."""
        self._depth -= 1
        if self._depth == 0:
            self.listener.after_step(optimizer)


def _notice(optimizer: Optimizer) -> None:
    """Tells all listeners, in the order of their creation, that this optimizer will step."""
    for listener in sorted(listeners, key=lambda one: one.number):  # the same on all ranks
        listener.notice(optimizer)


class ProcessHooks:
    """Notifies a listener of all optimizers in the process, and of steps that a GradScaler skips.

    The hooks are removed when this object is freed.
    """

    def __init__(self, listener: Listener) -> None:
        """Hooks the steps of all optimizers and GradScalers. It does not keep `listener` alive."""
        self._listener = weakref.ref(listener)
        self._patches = [
            _patches.BEFORE_STEP.add_method(self._before_any_step),
            _patches.SCALED_STEP.add_method(self._before_scaled_step),
        ]

    def close(self) -> None:
        """Removes the hooks now."""
        while self._patches:
            self._patches.pop()()

    def _before_any_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Tells the listener, if it is still active, that an optimizer is about to step."""
        if (listener := self._listener()) is not None and listener in listeners:
            listener.notice(optimizer)

    def _before_scaled_step(self, given: Any, has_overflow: Callable[[], bool]) -> bool:
        """Runs before a GradScaler steps the optimizer `given`, and returns True to make it skip.

        It acts only if its listener was the first to hook that optimizer, and else returns False.
        All the optimizer's listeners then prepare the step and average gradients if they need to.
        If the step is skipped, it also calls their after_step().

        has_overflow: returns whether this rank's gradients have an infinity or a NaN.
        """
        try:
            optimizer = unwrap_optimizer(given)
        except ValueError:
            return False
        _notice(optimizer)
        all_hooks = hooks_of(optimizer)
        if not all_hooks or all_hooks[0].listener is not self._listener():  # one acts for all
            return False
        skips = has_overflow()
        for hooks in all_hooks:
            if hooks.listener.before_step(optimizer):
                skips = hooks.listener.combine(optimizer, skips)
        for hooks in all_hooks:
            hooks.is_combined = not skips
            if skips:
                hooks.listener.after_step(optimizer)
        return skips
