"""compress() in an elastic job: gradients are averaged during the backward pass."""

from __future__ import annotations

import array
import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from ... import _torch_private
from ..._tensors import (
    ELEMENT_TYPES,
    array_of,
    as_real,
    gradient_type,
    store,
    writable,
    zero_gradient,
)
from .._replicas import digest, on_host
from .steps import Steps

OUTSIDE = "an elastic job steps only on the batches of job.batches(): call job.close() first"


class Trained:
    """The parameters that the ranks keep together."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.named = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._frozen = {name: p for name, p in model.named_parameters() if not p.requires_grad}

    def check(self) -> None:
        """RuntimeError if the program trains others by now."""
        for name, parameter in self._frozen.items():
            if parameter.requires_grad:
                raise RuntimeError(
                    f"{name} was frozen when the elastic job began, so ranks would train their "
                    "own: let it require a gradient from the start, and give it a rate of 0"
                )


class Gradients:
    """The library works on gradients in host memory: those on a GPU are copied."""

    def __init__(self, steps: Steps, compressor: str, rules: str, check_every: int | None) -> None:
        self._steps, self._check_every = steps, check_every
        self._trained = Trained(steps.state.model)
        named = self._trained.named
        self._index: dict[Tensor, int] = {p: index for index, p in enumerate(named.values())}
        declared = {
            name: (tuple(as_real(p).shape), ELEMENT_TYPES[gradient_type(p).to_real()])
            for name, p in named.items()
        }
        self._types = [dtype for _, dtype in declared.values()]
        self._counts = [as_real(p).numel() for p in named.values()]
        # Which gradients any rank has: optimizers leave parameters without one alone.
        self._used = torch.zeros(len(named), dtype=torch.float32, device="cpu")
        declared["(used)"] = (len(named),), ELEMENT_TYPES[torch.float32]
        self._exchange = steps.native.add_exchange(declared, compressor, rules)
        self._in_flight: dict[Tensor, Tensor] = {}
        self._lock = threading.Lock()
        self._is_averaged = self._accumulates = False
        self._hooks = [p.register_post_accumulate_grad_hook(self._on_gradient) for p in self._index]
        self._hooks += [o.register_step_pre_hook(self._on_step) for o in steps.state.optimizers]
        self._hooks += [o.register_step_post_hook(self._stepped) for o in steps.state.optimizers]

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Backward passes inside it send nothing."""
        before, self._accumulates = self._accumulates, True
        try:
            yield
        finally:
            self._accumulates = before

    def _on_gradient(self, parameter: Tensor) -> None:
        if self._accumulates or not self._steps.is_in_batch:
            return
        if self._is_averaged or parameter in self._in_flight:
            raise RuntimeError(
                "an elastic job averages the gradients once for each batch: put all backward "
                "passes but the last into `with job.no_sync():`, and give checkpoint() "
                "use_reentrant=False"
            )
        with self._lock:  # autograd has a thread for each device
            if not self._in_flight:
                _torch_private.after_backward(self._finish)
            self._submit(parameter)

    def _submit(self, parameter: Tensor) -> None:
        index, gradient = self._index[parameter], parameter.grad
        if gradient is not None and gradient.is_sparse:
            name = list(self._trained.named)[index]
            raise RuntimeError(f"an elastic job takes no sparse gradient, as {name} has: use dense")
        host = on_host(zero_gradient(parameter) if gradient is None else gradient)
        memory = array_of(host)
        if (memory.count, memory.dtype) != (self._counts[index], self._types[index]):
            name = list(self._trained.named)[index]
            raise RuntimeError(f"{name} has changed its type or size: call elastic() after that")
        self._in_flight[parameter] = host
        self._steps.native.submit(self._exchange, index, memory.pointer)

    @torch.no_grad()
    def _finish(self) -> None:
        for parameter in self._index:
            if parameter not in self._in_flight:
                self._submit(parameter)
        self._used.copy_(torch.tensor([p.grad is not None for p in self._index], device="cpu"))
        self._steps.native.submit(self._exchange, len(self._index), self._used.data_ptr())
        has_counted = self._steps.finish()
        results, self._in_flight, self._is_averaged = self._in_flight, {}, True
        if not has_counted:  # the step goes on, and the job's state replaces what it does
            return
        self._steps.state.place.step += 1
        for parameter, is_used in zip(self._index, self._used.tolist()):
            result = results[parameter]
            if parameter.grad is None and (is_used or result.any()):  # or residuals have come
                parameter.grad = zero_gradient(parameter)
            if parameter.grad is not None:
                parameter.grad = writable(parameter.grad)
                store(parameter.grad, result)

    def _on_step(self, *_: Any) -> None:
        if not self._steps.is_in_batch:
            raise RuntimeError(OUTSIDE)

    def _stepped(self, *_: Any) -> None:
        if not self._is_averaged:
            raise RuntimeError(
                "the optimizer has stepped with gradients that were not averaged: make the last "
                "backward pass of a batch outside job.no_sync()"
            )

    def begin_batch(self) -> tuple[int, ...]:
        """Returns the learning rates; and hashes of the parameters, if check_every says so."""
        self._trained.check()
        self._is_averaged = False
        state = self._steps.state
        groups = [group for optimizer in state.optimizers for group in optimizer.param_groups]
        rates = array.array("f", [float(group.get("lr") or 0) for group in groups])
        is_due = self._check_every is not None and state.place.step % self._check_every == 0
        return *array.array("I", rates.tobytes()), *map(digest, self._index if is_due else ())

    def end_batch(self) -> None:
        """RuntimeError if there was no backward pass."""
        if not self._is_averaged:
            raise RuntimeError(
                "each batch of an elastic job needs a backward pass, for which the other ranks "
                "wait: to ignore a batch, multiply its loss by 0"
            )

    def skip_batch(self) -> None:
        """The next step begins with the state of the others."""
        # If all who make this step are lost, the job goes on from this rank's state, without it.
        self._steps.state.dealer.settle(())
        self._steps.native.skip(self._exchange)
        self._steps.finish()

    def replay_batch(self) -> None:
        """Makes the step's update, with the average of the others."""
        steps = self._steps
        steps.state.model.zero_grad()
        self._finish()
        steps.is_in_batch = True
        try:
            steps.replay.update()
        finally:
            steps.is_in_batch = False
        steps.state.model.zero_grad()

    def hash_state(self) -> int:
        """Replicas are identical."""
        return self._steps.replay.hash()

    def end_pass(self) -> None:
        """Each step has told whose samples count."""

    def remove_hooks(self) -> None:
        """Leaves model and optimizer alone from now on."""
        for hook in self._hooks:
            hook.remove()
