"""Notices reduced gradients that the program clears without a step, as a GAN does.

Error feedback would hand what it has held back of them to later steps.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch

from tersum import _devices, _patches, _torch_private
from tersum._tensors import are_clamped, digest_of, sample_of

_DOUBTS = 3  # Fewer may be an accident, such as a learning rate of 0 or a skipped batch.
_CALM_STEPS = 16  # So many updates in a row make it forget the doubts.
_DOUBT = (
    "reduced gradients are cleared without step(), and the program writes to the weights itself. "
    "So Tersum cannot keep error feedback from adding cleared gradients to later steps. Freeze "
    "the model for the passes whose gradients you throw away, update it with step() alone, or "
    'use "preset:lean"'
)


class _Weights(NamedTuple):
    """Describes the weights at one time."""

    versions: list[int]
    samples: list[torch.Tensor]
    digests: list[int]


class Cleared:
    """Finds out on one rank whether the last reduction's gradients were cleared and never used."""

    def __init__(self) -> None:
        """Watches nothing until note_reduction()."""
        self.is_cleared = self.has_stepped = False
        self.was_updated = False  # The weights have changed since the last reduction.
        self._is_listening = False
        self._parameters: list[torch.Tensor] = []  # Their gradients are reduced, but not used yet.
        self._before = _Weights([], [], [])
        self._doubts = self._calm = 0
        self._follows_update = False  # The last reduction that was judged was used by hand.

    def _weights(self) -> _Weights:
        """Reads all weights until step() is seen to update them, and then only the smallest."""
        chosen = self._parameters
        if self.has_stepped:
            chosen = sorted(chosen, key=torch.Tensor.numel)[:2]
        versions = list(map(_torch_private.version_of, self._parameters))
        digests = [] if self.has_stepped else list(map(digest_of, chosen))
        return _Weights(versions, list(map(sample_of, chosen)), digests)

    def note_reduction(self, parameters: Iterable[torch.Tensor]) -> None:
        """Notes that a compressor with residuals has reduced these parameters' gradients."""
        if not self._is_listening:
            self._is_listening = True
            _watchers.add(self)
            _patches.BACKWARD.add_method(self._look, only_looks=True)
        self._parameters, self.was_updated = list(parameters), False
        self._before = self._weights()

    def note_step(self) -> None:
        """Notes that the optimizer has used the gradients."""
        self.take()
        self._judged(is_doubt=self.has_stepped and self._follows_update, is_update=False)
        self.has_stepped = True

    def _judged(self, is_doubt: bool, is_update: bool) -> None:
        """Counts a reduction. Doubts arise where updates by hand alternate with anything else."""
        self._follows_update, self._calm = is_update, 0 if is_doubt else self._calm + 1
        self._doubts = self._doubts + is_doubt if self._calm <= _CALM_STEPS else 0

    def require_certainty(self) -> None:
        """Raises RuntimeError if doubts recur. Equal replicas do so in the same step."""
        if self._doubts >= _DOUBTS:
            raise RuntimeError(_DOUBT)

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
            old, new = self._before, self._weights()
            is_written = old.digests != new.digests
            # An update may change nothing. But where steps are seen, such a write is none.
            is_written |= old.versions != new.versions and not self.has_stepped
            is_written = is_written or not all(map(torch.equal, old.samples, new.samples))
            if is_written and not are_clamped(old.samples, new.samples):
                self.take()
                self.was_updated = True
                self._judged(is_doubt=False, is_update=True)
            elif not self.is_cleared:
                gradients = (one.grad for one in self._parameters if one.grad is not None)
                self.is_cleared = not any(one.is_sparse or one.any() for one in gradients)
                if self.is_cleared and self._follows_update and not self.has_stepped:
                    self._judged(is_doubt=True, is_update=False)


_watchers: weakref.WeakSet[Cleared] = weakref.WeakSet()


@contextlib.contextmanager
def broadcasting() -> Iterator[None]:
    """Keeps a broadcast, which changes only some ranks' weights, from counting as an update."""
    for one in list(_watchers):
        one._look()
    yield
    for one in list(_watchers):
        if one._parameters:
            one._before = one._weights()
