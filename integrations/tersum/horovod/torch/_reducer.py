"""Reduces the gradients of one DistributedOptimizer's parameters in every step."""

from __future__ import annotations

import warnings
import weakref
import zlib
from typing import Any

import torch

import tersum
from tersum import _torch_private
from tersum._exchange.checkpoint import about
from tersum._tensors import array_of, can_be_trained, on_gradient

from .. import _environment, _job
from ..common.exceptions import HorovodInternalError
from . import _calls
from ._checkpoints import NOTHING, RESIDUALS, Residuals, residuals_of
from ._loss_scale import LossScale
from ._state import ReducerState
from ._step import Step
from .compression import Spec

_reducers: weakref.WeakSet[Reducer] = weakref.WeakSet()


class Reducer(ReducerState):
    """Reduces a DistributedOptimizer's gradients over the ranks, as backward hooks deliver them.

    A step begins with the first gradient that is ready, and is in flight until complete().
    """

    def __init__(self, optimizer: Any, *options: Any) -> None:
        """Takes the arguments of ReducerState, and hooks the optimizer's parameters by adopt().

        Other optimizers' reducers lose their hooks on these parameters.
        """
        super().__init__(optimizer, *options)
        self.step: Step | None = None
        self.is_combined = False
        self._watched_pass = -1
        self._rank: int = _job.rank()
        shapes = [(self.names[p], tuple(p.shape)) for p in self._all()]
        self._key = f"optimizer.{zlib.crc32(repr(shapes).encode()):08x}"
        self._is_needed = self.process_set.included() and (
            _job.size() > 1 or _environment.is_on("HOROVOD_ELASTIC")
        )
        self.adopt(take_over=True)
        self.take_loaded()

    # ---- the parameters ----

    def _all(self) -> list[torch.Tensor]:
        """Returns the parameters of all the optimizer's groups."""
        optimizer: Any = self._optimizer()
        return [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def adopt(self, take_over: bool) -> None:
        """Adds a gradient hook to each of the optimizer's parameters that lacks this reducer's.

        Frozen parameters are included. Other reducers lose their hook on each parameter that it
        hooks. It does nothing outside the process set, or in a job of one rank that is not elastic.

        take_over: whether to take back parameters that another optimizer has taken from this one.
        """
        if not self._is_needed:
            return
        # The reference is weak, so that a discarded optimizer does nothing.
        hook = weakref.WeakMethod(self._on_gradient)
        for parameter in self._all():
            if parameter in self.hooks or not can_be_trained(parameter):
                continue
            holders = [other for other in _reducers if parameter in other.hooks]
            if holders and not take_over and parameter in self.group_of:
                continue
            for other in holders:
                other._give_up(parameter)
            self.names.setdefault(parameter, f"allreduce.noname.added.{len(self.names)}")
            self.order.setdefault(parameter, len(self.order))
            self.group_of[parameter] = (parameter,)
            self.hooks[parameter] = on_gradient(parameter, lambda p: (call := hook()) and call(p))
        _reducers.add(self)

    def _give_up(self, parameter: torch.Tensor) -> None:
        """Removes this reducer's hook from a parameter that another optimizer takes over.

        The gradients that were sent together with its own are from now on sent one by one.
        """
        self.hooks.pop(parameter).remove()
        self.group_of.update({member: (member,) for member in self.group_of[parameter]})

    # ---- a step ----

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Counts a backward pass of `parameter`. It is the hook that runs when `.grad` is updated.

        After backward_passes_per_step passes it begins a step if none is in flight. Once all
        parameters that are sent together with this one have had that many, it starts their
        reduction without waiting. Raises AssertionError for a further pass after that, before the
        step is complete.
        """
        optimizer: Any = self._optimizer()
        if optimizer is None:
            return
        with self.lock:
            if self.step is not None and self.step.job is not _job.job():
                self.abandon()
            if self.step is not None and parameter in self.step.ready:
                raise AssertionError(
                    "Gradients were computed more than backward_passes_per_step times before "
                    "step(). Increase backward_passes_per_step to accumulate gradients."
                )
            self.is_combined = False
            self._passes[parameter] += 1
            if self._passes[parameter] < optimizer.backward_passes_per_step:
                return
            step = self._open()
            self.streams.add_current(parameter.device)
            if self._watched_pass != _torch_private.backward_pass():
                self._watched_pass = _torch_private.backward_pass()
                _torch_private.after_backward(self._after_backward)
            group = self.group_of[parameter]
            if all(self._passes[p] >= optimizer.backward_passes_per_step for p in group):
                step.add(group)

    def _open(self) -> Step:
        """Returns the Step, the gradient reduction in flight, and begins one if there is none.

        Before a new step it hooks new parameters, removes placeholder gradients, takes up loaded
        residuals, and forgets the last failure.
        """
        if self.step is None:
            self.adopt(take_over=False)
            self.stand_ins.remove_all()
            self.take_loaded()
            key = self._key
            while any(other.step is not None and other.step.key == key for other in _reducers):
                key += "+"  # two models have the same names and shapes
            self.failure = None
            self.step = Step(self, key, self.complete)
        return self.step

    def _after_backward(self) -> None:
        """Guards the gradients that are not yet sent, so that reading one first calls complete().

        It runs after a backward pass, and does nothing if no step is in flight. A trainable
        parameter without a gradient gets zeros as a placeholder, since another rank may have one.
        """
        with self.lock:
            if self.step is None:
                return
            self.step.advance()
            for parameter in self.hooks:
                if parameter.requires_grad and parameter not in self.step.ready:
                    if parameter.grad is None:
                        self.stand_ins.place(parameter)
                    self.step.guard(parameter)

    def complete(self) -> None:
        """Blocks until the gradients are reduced over the process set. This is a collective call.

        It returns at once if they are already reduced, or if no parameter is hooked. Otherwise it
        takes part even without a backward pass. After any error it sets the gradients to None.
        Failed communication raises HorovodInternalError, and so does each further call until a new
        step begins or begin_anew() is called. Replicas that differ raise RuntimeError.
        """
        with self.lock:
            self.streams.join()  # also if a read on another stream has completed the step
            if self.step is None:
                self.raise_failure()
                self.adopt(take_over=False)
                if self.is_combined or not self.hooks:
                    return
            step = self._open()
            try:
                if self.failure is not None:
                    raise self.failure
                _calls.guarded(step.complete)
            except BaseException as error:
                self.abandon()
                self.failure = error
                if isinstance(error, tersum.Error):
                    raise HorovodInternalError(str(error)) from error
                raise
            self.step, self.is_combined = None, True
            self._passes.clear()
            LossScale.end_step()
            step.check_replicas()
            self.exchanges.cleared.require_certainty()

    def raise_failure(self) -> None:
        """Raises HorovodInternalError if the last reduction failed, to prevent an update."""
        if self.failure is not None:
            raise HorovodInternalError(
                f"the gradients of this step could not be reduced: {self.failure}"
            ) from self.failure

    def abandon(self) -> None:
        """Drops the step in flight, if any, sets its gradients to None, and calls begin_anew().

        If that step has submitted gradients to an exchange, the residuals are lost too.
        """
        if self.step is not None:
            self.step.abandon()
            self.step = None
        self.begin_anew()

    def begin_anew(self) -> None:
        """Prepares for the next step, after the gradients have been used or dropped.

        It removes placeholder gradients, and forgets the counted backward passes, the last failure,
        and that the gradients are reduced.
        """
        self.stand_ins.remove_all()
        self._passes.clear()
        self.is_combined, self.failure = False, None

    # ---- saved state ----

    @property
    def rank(self) -> int:
        """This process's rank in the job. After shutdown() it is the last known one."""
        if _job.is_initialized():
            self._rank = _job.rank()
        return self._rank

    def save(self, is_snapshot: bool) -> Residuals:
        """Returns the compression state for the optimizer's state, or warns that there is none."""
        try:
            with self.lock:
                return self.exchanges.save(is_snapshot)
        except tersum.Error as error:
            warnings.warn(f"the checkpoint lacks the residuals: {error}", stacklevel=2)
            return NOTHING._replace(failure=str(error), is_snapshot=is_snapshot)

    def take_loaded(self) -> None:
        """Takes the residuals that load_state_dict() has left in the first parameter group, if any.

        It removes them from that group. With Compression.spec(), they replace the present ones when
        the exchanges are next built.
        """
        optimizer: Any = self._optimizer()
        saved = optimizer.param_groups[0].pop(RESIDUALS, None)
        if saved is None or not isinstance(self.compression, Spec):
            return
        self.exchanges.loaded = loaded = residuals_of(saved, self.rank)
        if loaded.failure:
            message = f"training resumes without the residuals of compression: {loaded.failure}"
            warnings.warn(message, stacklevel=2)
        if not self._is_needed and self.process_set.included():  # A lone rank delivers them too.
            states = [array_of(state.cpu()) for state in loaded.exchanges]
            self._is_needed = any(about(state).has_state for state in states)
            self.adopt(take_over=True)
