"""Notices reduced gradients that the program clears without a step, as a GAN does.

Error feedback would hand what it has held back of them to later steps.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from tersum import _devices, _patches, _torch_private

_SAMPLED = 1 << 16  # So many elements of the smallest weights show an update through .data.


class Cleared:
    """Finds out on one rank whether the last reduction's gradients were cleared and never used."""

    def __init__(self) -> None:
        """Watches nothing until note_reduction()."""
        self.is_cleared = self.has_stepped = False
        self.was_updated = False  # The weights have changed since the last reduction.
        self._is_by_hand = self._is_listening = False  # The weights have changed without step().
        self._parameters: list[torch.Tensor] = []  # Their gradients are reduced, but not used yet.
        self._before: tuple[list[int], list[torch.Tensor]] = [], []

    def _weights(self) -> tuple[list[int], list[torch.Tensor]]:
        """Returns the weights' version counters, and views of a few of their elements."""
        smallest = sorted(self._parameters, key=torch.Tensor.numel)[:2]
        versions = list(map(_torch_private.version_of, self._parameters))
        return versions, [one.detach().flatten()[:_SAMPLED] for one in smallest]

    def note_reduction(self, parameters: Iterable[torch.Tensor]) -> None:
        """Notes that a compressor with residuals has reduced these parameters' gradients."""
        if not self._is_listening:
            self._is_listening = True
            _patches.BACKWARD.add_method(self._look, only_looks=True)
        self._parameters, self.was_updated = list(parameters), False
        versions, samples = self._weights()
        self._before = versions, [one.clone() for one in samples]

    def note_step(self) -> None:
        """Notes that the optimizer has used the gradients."""
        self.take()
        self.has_stepped = True

    def is_unapplied(self) -> bool:
        """Returns whether an optimizer that does step has yet to use the last reduction."""
        return self.has_stepped and bool(self._parameters)

    def take(self) -> bool:
        """Returns whether the gradients were cleared, and forgets them."""
        is_cleared, self.is_cleared, self._parameters = self.is_cleared, False, []
        return is_cleared

    def _look(self, *_: Any, **__: Any) -> None:
        """Looks at the gradients and the weights, before any backward pass."""
        if not self._parameters or _torch_private.is_in_backward() or _devices.is_capturing():
            return
        with _torch_private.outside_of_transforms():
            (old_versions, old), (versions, samples) = self._before, self._weights()
            if versions != old_versions or not all(map(torch.equal, old, samples)):
                self.take()
                self._is_by_hand = self.was_updated = True
            elif not self.is_cleared and (self.has_stepped or not self._is_by_hand):
                gradients = (one.grad for one in self._parameters if one.grad is not None)
                self.is_cleared = not any(one.is_sparse or one.any() for one in gradients)
