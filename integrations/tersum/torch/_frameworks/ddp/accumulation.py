"""Detects training loops that harm error feedback by reusing averaged gradients."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from .... import _torch_private
from ... import _interruptions
from ..._groups import Backend, start
from .tap import AccumulatorHooks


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

    def forget(self) -> None:
        """Drops the last end_step()'s report, since that pass was undone. Call it on all ranks."""
        self.has_seen()
        self._vote = None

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
