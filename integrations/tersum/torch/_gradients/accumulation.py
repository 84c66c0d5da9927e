"""Detects training loops that harm error feedback by reusing or discarding averaged gradients."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from ... import _torch_private
from ..._output import warn
from .. import _interruptions
from .._groups import Backend, start
from .tap import AccumulatorHooks

_DISCARDS_UNTIL_WARNING = 3  # counts discarded backward passes that each follow an update


class AccumulationWatch(AccumulatorHooks):
    """Detects that a DDP program accumulates gradients without no_sync().

    In that case a backward pass adds to an averaged gradient, and the sum is compressed again. A
    compressor with momentum amplifies its own error that way, until the model learns nothing.

    All ranks learn of it in the same step. That is one step late, so that no rank has to wait.
    """

    def __init__(self, backend: Backend, parameters: Iterable[Tensor]) -> None:
        """Hooks the gradient accumulation of `parameters`. `backend` reaches DDP's ranks."""
        super().__init__(parameters, "register_prehook")
        self._backend, self._backward_pass = backend, -1
        self._is_kept: Tensor | bool = False  # whether .grad still holds the last average
        self._has_added = False
        self._vote: tuple[Any, Tensor] | None = None

    def _on_node(self, parameter: Tensor, _: Any) -> None:
        """Notes whether this backward pass adds to a nonzero .grad that the last average left.

        Autograd calls it before it accumulates a gradient. Only the first call of a backward pass
        looks, and only once end_step() has run.
        """
        if self._is_kept is not False and self._backward_pass != _torch_private.backward_pass():
            self._backward_pass, self._has_added = _torch_private.backward_pass(), True
            self._is_kept = parameter.grad is not None and parameter.grad.any() & self._is_kept

    def end_step(self) -> None:
        """Starts an all-reduce of whether this rank has accumulated since the last call.

        Call it on all ranks after each backward pass that was averaged. has_seen() gets the result.
        """
        votes = torch.tensor([int(self._has_added and bool(self._is_kept))], device="cpu")
        self._vote = (start(self._backend, "all_reduce", votes), votes)
        self._is_kept, self._has_added = True, False

    def has_seen(self) -> bool:
        """Returns whether any rank reported accumulation in the last end_step().

        It waits for that call's all-reduce. Before the first end_step() it returns False. In a
        signal handler it raises TimeoutError if that takes long.
        """
        if self._vote is None:
            return False
        work, votes = self._vote
        work.wait(None if work.is_completed() else _interruptions.patience())
        return bool(votes)


class DiscardWatch(AccumulatorHooks):
    """Warns if averaged gradients are repeatedly cleared without an optimizer step.

    The residuals of such gradients would still be added to later steps.
    """

    def __init__(self, parameter: Tensor) -> None:
        """Hooks one trained parameter, which stands for the whole model."""
        super().__init__([parameter], "register_prehook")
        self._parameter, self._has_gradient = parameter, False
        self._version: int | None = None  # the weight's version when an unused average arrived
        self._was_updated, self._discarded = False, 0

    def _on_node(self, parameter: Tensor, _: Any) -> None:
        """Counts a discard if the last average was cleared while the weight stayed the same.

        Autograd calls it before it accumulates the gradient. A discard counts only if the weight
        was updated since the previous one. The third gives a warning, and ends the counting.
        """
        version, self._version, self._has_gradient = self._version, None, True
        if version is None or self._discarded >= _DISCARDS_UNTIL_WARNING:
            return
        if version != _torch_private.version_of(parameter):
            self._was_updated = True
        elif self._was_updated and (parameter.grad is None or not parameter.grad.any()):
            self._was_updated, self._discarded = False, self._discarded + 1
            if self._discarded == _DISCARDS_UNTIL_WARNING:
                warn(
                    "tersum: gradients of this model are exchanged and then cleared without an "
                    "update, as happens to the discriminator of a GAN. Error feedback adds their "
                    "residuals to later steps. Run such forward and backward passes inside "
                    'no_sync() or with the model frozen, or use "preset:lean".',
                    stacklevel=1,
                )

    def end_step(self, may_be_skipped: bool) -> None:
        """Records the weight's version after an averaged backward pass, to notice a missing update.

        Nothing is recorded if the parameter got no gradient.

        may_be_skipped: True if a missing update proves nothing, because a GradScaler may skip it or
            overlap() may defer it. Nothing is recorded then either.
        """
        if self._has_gradient and not may_be_skipped:
            self._version = _torch_private.version_of(self._parameter)
        self._has_gradient = False
