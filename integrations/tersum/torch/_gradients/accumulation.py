"""Notices what programs do with delivered gradients, where it does error feedback harm."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from ... import _torch_private
from .._groups import Backend, start
from .tap import AccumulatorHooks

_USUAL = 3  # so many discarded passes, each after an update, are no accident


class AccumulationWatch(AccumulatorHooks):
    """Notices gradients that are accumulated without no_sync().

    Then a backward pass adds to what a compressor has delivered, and the sum is compressed again. A
    compressor with momentum amplifies its own error that way, until the model learns nothing.
    All ranks learn of it in the same step, one step late, so that none has to wait.
    """

    def __init__(self, backend: Backend, parameters: Iterable[Tensor]) -> None:
        super().__init__(parameters, "register_prehook")
        self._backend, self._pass = backend, -1
        self._is_kept: Tensor | bool = False  # the last result is still in the gradients
        self._has_added = False
        self._vote: tuple[Any, Tensor] | None = None

    def _on_node(self, parameter: Tensor, _: Any) -> None:
        """Before autograd adds to the parameter's gradient."""
        if self._is_kept is not False and self._pass != _torch_private.backward_pass():
            self._pass, self._has_added = _torch_private.backward_pass(), True
            self._is_kept = parameter.grad is not None and parameter.grad.any() & self._is_kept

    def end_step(self) -> None:
        """Collective. Starts the vote on this step."""
        votes = torch.tensor([int(self._has_added and bool(self._is_kept))], device="cpu")
        self._vote = (start(self._backend, "all_reduce", votes), votes)
        self._is_kept, self._has_added = True, False

    def has_seen(self) -> bool:
        """Whether any rank has accumulated in the last step."""
        if self._vote is None:
            return False
        work, votes = self._vote
        work.wait()
        return bool(votes)


class DiscardWatch(AccumulatorHooks):
    """Warns of results that are cleared without an update: their residuals reach later steps."""

    def __init__(self, parameter: Tensor) -> None:
        super().__init__([parameter], "register_prehook")
        self._parameter, self._has_gradient = parameter, False
        self._version: int | None = None  # of the weight, when a result came that is still unused
        self._was_updated, self._discarded = False, 0

    def _on_node(self, parameter: Tensor, _: Any) -> None:
        version, self._version, self._has_gradient = self._version, None, True
        if version is None or self._discarded >= _USUAL:
            return
        if version != _torch_private.version_of(parameter):
            self._was_updated = True
        elif self._was_updated and (parameter.grad is None or not parameter.grad.any()):
            self._was_updated, self._discarded = False, self._discarded + 1
            if self._discarded == _USUAL:
                warnings.warn(
                    "tersum: gradients of this model are exchanged and then cleared without an "
                    "update, as a GAN does with its discriminator's. Error feedback adds what it "
                    "has held back of them to later steps. Make such passes inside no_sync(), or "
                    'with the model frozen; or use "preset:lean".',
                    stacklevel=1,
                )

    def end_step(self, may_be_skipped: bool) -> None:
        """may_be_skipped: by a GradScaler, after an overflow, which leaves no residual."""
        if self._has_gradient and not may_be_skipped:
            self._version = _torch_private.version_of(self._parameter)
        self._has_gradient = False
