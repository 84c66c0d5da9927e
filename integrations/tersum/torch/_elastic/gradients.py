"""Implements compress() for an elastic job, averaging gradients during the backward pass."""

from __future__ import annotations

import array
import collections
import contextlib
import dataclasses
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from ... import _torch_private
from ..._tensors import GradientHook, digests_of
from .average import ElasticAverager
from .state import Progress
from .steps import Steps

_FIRST_STEPS = 3  # these steps show how much a compressor sends
_WAITING_STEPS = 256  # after gradient accumulation, no step is replayed for this many steps

STEP_OUTSIDE_LOOP = (
    "an elastic job allows optimizer.step() only inside a loop over job.batches() or job.steps(): "
    "to train outside it, call job.close() first"
)


def has_zero_lr(optimizer: Any) -> bool:
    """Returns whether all learning rates are 0.

    That marks the dummy step by which torch.distributed.checkpoint initializes optimizer state.
    """
    return all(group.get("lr", 1) == 0 for group in optimizer.param_groups)


class Trainable:
    """A record of which parameters were trainable, and so are synchronized, when a job began."""

    def __init__(self, model: torch.nn.Module) -> None:
        """Stores the parameters that require a gradient now in `named`, and notes the others."""
        self.named = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._frozen = {name: p for name, p in model.named_parameters() if not p.requires_grad}

    def check(self) -> None:
        """Raises RuntimeError if a parameter that was frozen at first now requires a gradient."""
        for name, parameter in self._frozen.items():
            if parameter.requires_grad:
                raise RuntimeError(
                    f"{name} was frozen when the elastic job began, so its replicas would diverge: "
                    "set requires_grad=True from the start, with a learning rate of 0"
                )


class ElasticGradients:
    """Averages the gradients over an elastic job once per batch, from hooks on the parameters.

    It implements the Method protocol for compress(). A member is one process, or all ranks of a DDP
    or FSDP model. A step "counts" on a rank if that rank gets the step's average.
    """

    def __init__(
        self,
        steps: Steps,
        choice: tuple[str, str],
        clip: float | None,
        check_every: int | None,
    ) -> None:
        """Declares the gradients to the library, and hooks the parameters and optimizers.

        choice: the compressor spec, and the rules that give some parameters another spec.
        clip: each gradient is clipped to the L2 norm clip / sqrt(members) before it is sent.
        check_every: the number of steps between comparisons of the members' parameters.

        None turns either of these off. Raises ValueError if a compressor's momentum does not fit an
        optimizer.
        """
        self._steps, self._clip, self._check_every = steps, clip, check_every
        member = self._member = steps.member
        member.reshard()
        self._trained = Trainable(member.module)
        # The one extra scalar is the mean of the ranks' squared gradient norms.
        self._average = ElasticAverager(steps, self._trained.named, choice, extras=1)
        self._average.undo_momentum()
        self._names, self.residuals = self._average.names, self._average
        self.before_backward: Callable[[], Any] = lambda: None  # may return a Norms to fill
        self.after_first_steps: Callable[[], None] = lambda: None
        self._arrivals: collections.Counter[Tensor] = collections.Counter()  # per backward pass
        # These gradients are sent during the backward pass. DDP has its averages only afterwards.
        # FSDP adds to a gradient each time that its module has run, so the first backward pass
        # shows which gradients are final at once.
        self._early = set() if member.is_ddp or member.is_sharded else set(self._names)
        self._lock = threading.Lock()
        self._is_averaged = self._accumulates = self._has_accumulated = self._has_stepped = False
        self._unsynced_batches = 0  # batches under no_sync() since the last exchange
        self._is_ddp_no_sync = False  # DDP's own no_sync() is active.
        self._scale = 1.0  # the loss scale when the batch began
        self._gradient_hooks = {p: GradientHook(p, self._on_gradient) for p in self._names}
        self._hooks: list[Any] = list(self._gradient_hooks.values())
        self._hooks += [o.register_step_pre_hook(self._on_step) for o in steps.state.optimizers]
        self._hooks += [o.register_step_post_hook(self._stepped) for o in steps.state.optimizers]

    @property
    def dense_bytes(self) -> int:
        """The bytes that this rank would have sent so far with uncompressed ring all-reduces."""
        return self._average.dense_bytes

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Returns a context in which backward passes accumulate gradients and send nothing."""
        before, self._accumulates = self._accumulates, True
        try:
            yield
        finally:
            self._accumulates = before

    def before_forward(self, model: Any, _: Any) -> None:
        """Records whether DDP's own no_sync() is active, as a forward pre-hook of the DDP `model`.

        A forward pass with gradients disabled changes nothing.
        """
        if torch.is_grad_enabled():
            self._is_ddp_no_sync = not model.require_backward_grad_sync

    def _on_gradient(self, parameter: Tensor) -> None:
        """Runs as a hook after a parameter's gradient is accumulated, and may start to send it.

        It sends at once only gradients that are known to be final. The first call of a backward
        pass arranges for the exchange to complete when that pass ends. Nothing is sent under
        no_sync() or outside the job's loop. Raises RuntimeError if this gradient was already sent
        in this batch.
        """
        if self._is_ddp_no_sync or not self._steps.is_in_batch:
            return
        if self._accumulates:
            self._has_accumulated = True
            return
        if self._is_averaged or parameter in self._average.in_flight:
            raise RuntimeError(
                "an elastic job averages the gradients once per batch: run all backward passes but "
                "the last inside `with job.no_sync():`, and pass use_reentrant=False to "
                "torch.utils.checkpoint"
            )
        with self._lock:  # autograd has a thread for each device
            if not self._arrivals:  # Queuing twice puts it after DDP's and FSDP's callbacks.
                _torch_private.after_backward(lambda: _torch_private.after_backward(self._finish))
            self._arrivals[parameter] += 1
            if parameter in self._early and self._gradient_hooks[parameter].is_last:
                self._submit(parameter)

    def _submit(self, parameter: Tensor) -> None:
        """Starts to average one parameter's gradient, after clipping it if clip= is set.

        Before the first gradient of a step it calls the `before_backward` callback.
        """
        if not self._average.in_flight:
            self._average.norms = self.before_backward()
        ranks = len(self._steps.members)
        max_norm = self._clip and self._clip / ranks**0.5 * self._loss_scale()
        self._average.submit(parameter, max_norm)

    def _loss_scale(self) -> float:
        """Returns the GradScaler's current scale, or 1 if the program has none."""
        scaler = self._steps.state.scaler
        return 1.0 if scaler is None else scaler.get_scale()

    @torch.no_grad()
    def _exchange(self) -> bool:
        """Submits all gradients not yet sent, and blocks until `.grad` has the averages.

        It is collective. Returns False if this rank got no averages, and has to join the job again.
        """
        for parameter in reversed(self._names):
            if parameter not in self._average.in_flight:
                self._submit(parameter)
        if self._member.is_sharded and not self._early:
            self._early = {one for one, count in self._arrivals.items() if count == 1}
        norms = self._average.norms
        extras = self._average.finish(0.0 if norms is None else norms.settle()[0])
        self._is_averaged, self._unsynced_batches = True, 0
        self._arrivals.clear()
        if extras and norms is not None:
            norms.squares[0] = extras[0]
        return extras is not None

    def _finish(self) -> None:
        """Blocks to average all gradients, and adds 1 to job.step if this rank got the result."""
        self._steps.state.progress.step += self._exchange()

    def _on_step(self, optimizer: Any, *_: Any) -> None:
        """Raises RuntimeError if an optimizer is about to step outside the job's training loop.

        It is a step pre-hook. A dummy step, in which all learning rates are 0, is allowed.
        """
        if not self._steps.is_in_batch and not has_zero_lr(optimizer):
            raise RuntimeError(STEP_OUTSIDE_LOOP)

    def _stepped(self, optimizer: Any, *_: Any) -> None:
        """Records an optimizer step, as a post-hook. Raises RuntimeError if nothing was averaged.

        A step whose learning rates are all 0 is ignored, unless it follows this batch's averaging.
        """
        if not (self._steps.is_in_batch and self._is_averaged) and has_zero_lr(optimizer):
            return
        self._has_stepped = True
        if not self._is_averaged:
            raise RuntimeError(
                "the optimizer has stepped with gradients that were not averaged: run the last "
                "backward pass of a batch outside job.no_sync()"
            )

    def _note_update(self, progress: Progress) -> None:
        """Updates `progress.accumulated`, the number of batches that wait for an optimizer step.

        It becomes 0 if the optimizer has stepped in this batch, or the gradients are None or have
        overflowed. Otherwise it grows by 1, and for the next 256 steps the job waits for slow
        ranks.
        """
        has_gradients = not self._has_stepped and any(p.grad is not None for p in self._names)
        if has_gradients and self._loss_scale() >= self._scale:
            progress.accumulated += 1
            progress.waits_until = progress.step + _WAITING_STEPS
        else:
            progress.accumulated = 0

    def share_gradients(self) -> bool:
        """Averages any gradients that batches under no_sync() have left unsent. Collective.

        It waits even for slow ranks, and does not advance job.step. Returns whether there were any.
        """
        if not self._unsynced_batches:
            return False
        self._steps.native.wait_for_all()
        self._exchange()
        return True

    def begin_batch(self) -> tuple[int, ...]:
        """Resets the per-batch state, and returns numbers that must be equal on all ranks.

        They are the count of accumulated batches, the learning rates and, every `check_every`
        steps, hashes of the parameters.

        Raises RuntimeError if a parameter has been unfrozen since the job began.
        """
        self._trained.check()
        if self._steps.state.progress.step == _FIRST_STEPS:
            self.after_first_steps()
        self._is_averaged = self._has_accumulated = self._has_stepped = False
        self._scale, state = self._loss_scale(), self._steps.state
        if not self._unsynced_batches:
            self._average.keep(state.progress.accumulated > 0)
        groups = [group for optimizer in state.optimizers for group in optimizer.param_groups]
        rates = array.array("f", [float(group.get("lr") or 0) for group in groups])
        is_due = self._check_every is not None and state.progress.step % self._check_every == 0
        hashes = digests_of(self._names if is_due else ())
        return state.progress.accumulated, *array.array("I", rates.tobytes()), *hashes

    def end_batch(self) -> None:
        """Completes a batch after the loop's body. Raises RuntimeError if it had no backward pass.

        A batch that ran only under no_sync() advances job.step without sending anything. If it is
        the last of an epoch or of job.steps(), its gradients are averaged now, which blocks.
        """
        if not self._is_averaged and not self._has_accumulated:
            raise RuntimeError(
                "each batch of an elastic job needs a backward pass, because the other ranks wait "
                "for it: to ignore a batch, multiply its loss by 0. To accumulate gradients, use "
                "job.no_sync() instead of DDP's no_sync() or FSDP's set_requires_gradient_sync()"
            )
        if not self._is_averaged and self._steps.is_last:  # its samples must count in this epoch
            self._finish()
        elif not self._is_averaged:
            self._steps.state.progress.step += 1
            self._unsynced_batches += 1
        self._note_update(self._steps.state.progress)

    def skip_batch(self) -> None:
        """Takes part in a step without gradients, as this rank has no batch. It blocks.

        This rank makes no update, and gets the others' state before the next step.
        """
        # If all members with a batch are lost, the job redoes this step from this rank's state.
        self._steps.state.assigner.settle(())
        self._steps.native.skip(self._average.exchange)
        self._steps.finish()

    def replay_batch(self) -> None:
        """Catches up on a step that the job made without this rank. The loop's body does not run.

        It fetches that step's averaged gradients, advances job.step, and applies the update. The
        model's gradients are cleared before and after.
        """
        steps = self._steps
        steps.state.model.zero_grad()
        self._finish()
        steps.is_in_batch = True
        try:
            steps.replay.update()
        finally:
            steps.is_in_batch = False
        self._note_update(steps.state.progress)
        steps.state.model.zero_grad()

    def checkpoint_progress(self) -> Progress:
        """Returns a copy of the job's position, at which a checkpoint made now would resume.

        Averaged gradients go into the checkpoint, while batches under no_sync() that were not yet
        averaged are repeated, so the step is set back. Raises RuntimeError if the gradients hold a
        mix of both.
        """
        progress = dataclasses.replace(self._steps.state.progress)
        if self._steps.is_in_batch and self._is_averaged:
            self._note_update(progress)
        elif self._unsynced_batches or (self._steps.is_in_batch and self._has_accumulated):
            if progress.accumulated > self._unsynced_batches:
                raise RuntimeError(
                    "the gradients hold batches from inside and outside job.no_sync(): call "
                    "job.state_dict() after the next update"
                )
            progress.step, progress.accumulated = progress.step - self._unsynced_batches, 0
        return progress

    def hash_state(self) -> int:
        """Returns a hash of the training state, which is identical on all replicas."""
        return self._steps.replay.hash()

    def end_epoch(self) -> None:
        """Does nothing, because each step has already settled whose samples count."""

    def remove_hooks(self) -> None:
        """Removes the hooks from the parameters and optimizers."""
        for hook in self._hooks:
            hook.remove()
