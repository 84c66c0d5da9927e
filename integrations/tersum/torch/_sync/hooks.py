"""Calls sync() before and after each step of an optimizer, also if a GradScaler skips it."""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any, Protocol

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ... import _torch_private
from .._wrappers import parameters_of, unwrap_optimizer


class Listener(Protocol):
    """What is told of steps."""

    def notice(self, optimizer: Optimizer) -> None:
        """An optimizer of the process is about to step. It may be one of the model's."""

    def before_step(self, optimizer: Optimizer) -> bool:
        """Returns whether the step needs combine()."""

    def combine(self, optimizer: Optimizer, has_overflow: bool) -> bool:
        """Averages the gradients. Returns whether the step is to be skipped."""

    def after_step(self, optimizer: Optimizer) -> None:
        """The step has been made, or skipped."""


listeners: weakref.WeakSet[Any] = weakref.WeakSet()
_hooks: weakref.WeakKeyDictionary[Optimizer, list[weakref.ref[StepHooks]]] = (
    weakref.WeakKeyDictionary()
)


def hooks_of(optimizer: Optimizer) -> list[StepHooks]:
    """In the order in which they were made."""
    return [hooks for reference in _hooks.get(optimizer, ()) if (hooks := reference())]


def _caller() -> FrameType | None:
    """The frame of PyTorch that calls a hook."""
    frame = inspect.currentframe()
    return frame and frame.f_back and frame.f_back.f_back


def _is_inside(outer: FrameType | None) -> bool:
    frame = inspect.currentframe() if outer is not None else None
    while frame is not None and frame is not outer:
        frame = frame.f_back
    return frame is not None


class StepHooks:
    """The hooks of one listener on one optimizer, which keeps them alive."""

    def __init__(self, listener: Listener, optimizer: Optimizer) -> None:
        _watch_the_process()
        self.listener = listener
        self.is_combined = False  # a GradScaler has seen to it
        self._step: FrameType | None = None  # a step() may call another one, which has hooks too
        self._handles = [
            optimizer.register_step_pre_hook(self._before),
            optimizer.register_step_post_hook(self._after),
        ]
        _hooks.setdefault(optimizer, []).append(weakref.ref(self))

    def remove(self, optimizer: Optimizer) -> None:
        """Takes them off the optimizer."""
        for handle in self._handles:
            handle.remove()
        _hooks[optimizer].remove(weakref.ref(self))

    def is_stepping(self) -> bool:
        """Whether this thread is inside the optimizer's step()."""
        return _is_inside(self._step)

    def _before(self, optimizer: Optimizer, arguments: Any, keywords: Any) -> Any:
        if self.is_stepping():
            return None
        self._step = _caller()
        is_combined, self.is_combined = self.is_combined, False
        if is_combined or not self.listener.before_step(optimizer):
            return None
        closure = arguments[1] if len(arguments) > 1 else keywords.get("closure")
        if not callable(closure):
            self._combine(optimizer)
            return None
        closure = self._with_combine(optimizer, closure)
        if len(arguments) > 1:
            return (optimizer, closure, *arguments[2:]), keywords
        return arguments, {**keywords, "closure": closure}

    def _combine(self, optimizer: Any) -> None:
        """A fused optimizer gets scaled gradients from a GradScaler, and skips by itself."""
        overflow = getattr(optimizer, "found_inf", None)
        if getattr(optimizer, "grad_scale", None) is not None:  # the ranks' scales may differ
            for parameter in parameters_of(optimizer):
                if parameter.grad is not None:
                    parameter.grad.div_(optimizer.grad_scale.to(parameter.device))
            optimizer.grad_scale = None
        if self.listener.combine(optimizer, bool(overflow)) and overflow is not None:
            overflow.fill_(1)

    def _with_combine(self, optimizer: Any, closure: Callable[[], Any]) -> Callable[[], Any]:
        refusal = (
            f"{type(optimizer).__name__} calls its closure again, and ranks may differ in how "
            "often: take a method that averages parameters, like local:steps=1"
        )
        if isinstance(optimizer, torch.optim.LBFGS) and optimizer.param_groups[0]["max_iter"] > 1:
            raise ValueError(refusal)
        losses: list[Any] = []

        def combining() -> Any:
            if losses:
                raise ValueError(refusal)
            losses.append(closure())
            self._combine(optimizer)
            return losses[0]

        return combining

    def _after(self, optimizer: Optimizer, *_: Any) -> None:
        if _caller() is self._step:
            self._step = None
            self.listener.after_step(optimizer)


def _notice(optimizer: Optimizer, *_: Any) -> None:
    for listener in sorted(listeners, key=lambda one: one.number):  # the same on all ranks
        listener.notice(optimizer)


def _before_scaled_step(given: Any, has_overflow: Callable[[], bool]) -> bool:
    """Returns whether the scaler is to skip the step. Then it is counted here."""
    if not listeners:
        return False
    try:
        optimizer = unwrap_optimizer(given)
    except ValueError:
        return False
    _notice(optimizer)
    all_hooks = hooks_of(optimizer)
    skips = bool(all_hooks) and has_overflow()
    for hooks in all_hooks:
        if hooks.listener.before_step(optimizer):
            skips = hooks.listener.combine(optimizer, skips)
    for hooks in all_hooks:
        hooks.is_combined = not skips
        if skips:
            hooks.listener.after_step(optimizer)
    return skips


@functools.cache
def _watch_the_process() -> None:
    """Optimizers that have no parameter of a listener's model are left as they are."""
    register_optimizer_step_pre_hook(_notice)
    _torch_private.before_scaled_steps(_before_scaled_step)
