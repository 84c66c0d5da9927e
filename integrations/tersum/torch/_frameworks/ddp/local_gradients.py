"""Stops the model's wrappers from averaging gradients, as sync() and DeMo need the local ones."""

from __future__ import annotations

import sys
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from .... import _patches
from ...._output import Log
from ...._private_names import OLDEST_FOR_ALL, require_release
from ...._sums import exact_sums
from ..._wrappers import left_off
from .. import framework_of

_log = Log()


class _IdleReducer:
    """A proxy for DDP's reducer that keeps it from all-reducing in the backward pass.

    Lightning and Accelerate start the reducer regardless of DDP's flags.
    """

    def __init__(self, reducer: Any) -> None:
        self.reducer = reducer

    def __getattr__(self, name: str) -> Any:
        """Returns the real reducer's attribute of that name."""
        return getattr(self.reducer, name)

    def prepare_for_backward(self, *_: Any) -> None:
        """Does nothing, so that the real reducer ignores the backward pass."""


class LocalGradients:
    """Keeps DDP's all-reduce off for a method (sync() or DeMo) that needs each rank's gradients.

    A module does not know what wraps it, so wrappers are found at their forward pass. Each forward
    pass turns the all-reduce off again, since programs and frameworks set DDP's flags themselves.
    Two kinds of DDP stay on. One spans other ranks, such as those of a host, and complements the
    method. The other is created after the first step, for another phase of the program.
    """

    def __init__(self, model: Module, group: dist.ProcessGroup | None, method: str) -> None:
        """Turns off the DDPs in `model` that all-reduce within `group`, and watches for others.

        `method` is the caller's name for messages, such as "sync()". Raises ValueError for such a
        DDP with static_graph=True, and for DeepSpeed with ZeRO or over ranks of `group`.
        """
        require_release(OLDEST_FOR_ALL, method)
        self._model, self._method = model, method
        self._ranks = set(dist.get_process_group_ranks(group or dist.group.WORLD))
        self.turned_off: weakref.WeakSet[Any] = weakref.WeakSet()
        self._overruled: weakref.WeakSet[Any] = weakref.WeakSet()  # turned off again this step
        self._later: weakref.WeakSet[Any] = weakref.WeakSet()  # DDPs of a later phase
        self._unrelated: weakref.WeakSet[Any] = weakref.WeakSet()
        self._has_stepped = self._has_warned = False
        for module in model.modules():
            if isinstance(module, DistributedDataParallel):
                self._try_turn_off(module)
            elif framework_of(module).owns_step:
                self._on_engine(module)
        self._patches = [
            _patches.DDP_FORWARD.add_method(self._on_forward),
            _patches.NEW_DDP.add_method(self._on_new),
        ]
        if "deepspeed.runtime.engine" in sys.modules:
            self._patches.append(_patches.DEEPSPEED_FORWARD.add_method(self._on_engine))

    def _wraps_model(self, wrapper: Module) -> bool:
        """Returns whether `wrapper` has any parameter of the model."""
        return not set(self._model.parameters()).isdisjoint(wrapper.parameters())

    def _shares_ranks(self, group: dist.ProcessGroup | None) -> bool:
        """Returns whether `group` has at least two of the ranks that the method synchronizes."""
        return len(self._ranks & set(dist.get_process_group_ranks(group or dist.group.WORLD))) > 1

    def _concerns(self, ddp: Any) -> bool:
        """Returns whether this DDP wraps the model, and has two or more of the method's ranks."""
        return self._wraps_model(ddp) and self._shares_ranks(ddp.process_group)

    def turn_off(self, ddp: DistributedDataParallel) -> None:
        """Turns the all-reduce of this DDP off, and keeps it off in later forward passes.

        Raises ValueError if the DDP has static_graph=True.
        """
        if ddp.static_graph:
            raise ValueError(
                f"{self._method} must turn off the all-reduce of DistributedDataParallel, which "
                "static_graph=True prevents: remove that option or the wrapper"
            )
        ddp.require_backward_grad_sync = ddp.require_forward_param_sync = False
        self.turned_off.add(ddp)
        self._later.discard(ddp)

    def _try_turn_off(self, ddp: Any) -> bool:
        """Turns a DDP's all-reduce off and returns True, or returns False if the DDP is exempt.

        It is exempt if it wraps another model, has at most one of the ranks that the method
        synchronizes, was created after the first step, or was turned on by hand_back(). Otherwise
        static_graph=True raises ValueError.
        """
        if ddp in self._unrelated or ddp in self._later:
            return False
        if ddp not in self.turned_off:
            if not self._concerns(ddp):
                self._unrelated.add(ddp)
                return False
            if ddp.require_backward_grad_sync and ddp.process_group.rank() == 0:
                _log.warning(
                    "%s turns the gradient exchange of DistributedDataParallel off", self._method
                )
        self.turn_off(ddp)
        return True

    def _on_forward(self, ddp: Any, /, *_: Any, **__: Any) -> None:
        """Turns off a DDP's all-reduce before its forward pass, unless _try_turn_off() declines.

        With gradients enabled, it also wraps `ddp.reducer` in an _IdleReducer. If the all-reduce
        was on, it records the DDP, so that hand_back() can turn it on again.
        """
        was_on = ddp.require_backward_grad_sync
        if not self._try_turn_off(ddp):
            return
        if was_on:
            self._overruled.add(ddp)
        reducer = getattr(ddp, "reducer", None)
        if torch.is_grad_enabled() and reducer and not isinstance(reducer, _IdleReducer):
            ddp.reducer = _IdleReducer(reducer)

    def _on_new(self, _: None, ddp: Any, /, *__: Any, **___: Any) -> None:
        """Runs after a DDP is created, and lets it keep its all-reduce if the first step is over.

        It ignores a DDP of another model, or with at most one of the method's ranks.
        """
        if self._has_stepped and self._concerns(ddp):
            self._later.add(ddp)

    def _on_engine(self, engine: Any, /, *_: Any, **__: Any) -> None:
        """Raises ValueError if the model's DeepSpeed engine uses ZeRO or spans the method's ranks.

        After the first step it does nothing.
        """
        if self._has_stepped or not self._wraps_model(engine):
            return
        if engine.zero_optimization() or self._shares_ranks(engine.data_parallel_group):
            raise ValueError(
                f"DeepSpeed averages gradients in every step, but {self._method} needs each rank's "
                "local gradients: train without DeepSpeed, or use compress()"
            )

    def _restore_reducers(self) -> None:
        """Puts DDP's real reducers back, as calls like register_comm_hook() pass them to C++."""
        for ddp in self.turned_off:
            if isinstance(getattr(ddp, "reducer", None), _IdleReducer):
                ddp.reducer = ddp.reducer.reducer

    def after_step(self) -> None:
        """Records that a step was made or skipped, and puts DDP's real reducers back.

        It logs a warning, once, if a DDP that was created after the first step all-reduces anyway.
        """
        self._has_stepped = True
        self._overruled.clear()
        self._restore_reducers()
        if self.has_successor() and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "tersum: a new DistributedDataParallel exchanges gradients in every step, so %s "
                "saves nothing: wrap the model before its first step",
                self._method,
            )

    def has_successor(self) -> bool:
        """Returns whether a DDP that was created after the first step, or handed back, is on.

        Such a DDP averages the model's gradients itself.
        """
        return any(ddp.require_backward_grad_sync for ddp in self._later)

    def hand_back(self) -> bool:
        """Turns DDP's all-reduce back on if the program wants it, and returns whether it does.

        That is so if a DDP's all-reduce was on at a forward pass since the last step, and was
        suppressed. It is then turned on for good, and the present gradients are averaged, which is
        collective. Otherwise nothing happens.
        """
        asked = list(self._overruled)
        if not asked:
            return False
        self._restore_reducers()
        self._overruled.clear()
        for ddp in asked:
            ddp.require_backward_grad_sync = ddp.require_forward_param_sync = True
            self.turned_off.discard(ddp)
            self._later.add(ddp)
        _average_gradients(asked[0])
        return True

    def close(self) -> None:
        """Removes the hooks, and puts DDP's real reducers back.

        DDP's all-reduce stays off until the program or compress() turns it on.
        """
        left_off.update(self.turned_off)
        self._restore_reducers()
        while self._patches:
            self._patches.pop()()


@torch.no_grad()
def _average_gradients(ddp: Any) -> None:
    """All-reduces the mean of a DDP's gradients in place. Collective.

    A missing gradient counts as zeros, but stays None if it is missing on all ranks.
    """
    group, trained = ddp.process_group, [p for p in ddp.parameters() if p.requires_grad]
    used = torch.tensor([p.grad is not None for p in trained], dtype=torch.int32, device=ddp.device)
    dist.all_reduce(used, group=group)
    for parameter, is_used in zip(trained, used.tolist()):
        if is_used:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            with exact_sums():
                dist.all_reduce(parameter.grad.div_(group.size()), group=group)
