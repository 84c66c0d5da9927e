"""Notices that a program has written to its gradients.

A write through `.data` changes no version counter, so the values themselves are compared.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from ..._tensors import are_clamped, sample_of
from .parts import Parts


class _Summary(NamedTuple):
    """Describes a gradient."""

    sample: Tensor
    nonzeros: Tensor  # Their number shows a write to a few rows, and clamping leaves it as it is.


class Writes:
    """Compares a model's gradients with those that it has remembered."""

    def __init__(self, parts: Parts) -> None:
        """Starts without any gradients."""
        self._parts = parts
        self._before: list[_Summary | None] = []

    def _summaries(self) -> list[_Summary | None]:
        """Starts to describe each parameter's gradient. It gives None for none or a sparse one."""
        gradients = (self._parts.gradient(one) for some in self._parts.parameters for one in some)
        return [
            _Summary(sample_of(one).nan_to_num_(), one.count_nonzero())
            if one is not None and one.layout == torch.strided
            else None
            for one in gradients
        ]

    def remember(self) -> None:
        """Remembers the present gradients, unless they are in flight."""
        self._parts.finish()
        self._before = [] if self._parts.is_in_flight() else self._summaries()

    def has_written(self) -> bool:
        """Returns whether the remembered gradients have changed, and forgets them.

        Clearing and clamping do not count. It waits for a GPU if it has remembered any.
        """
        before, self._before = self._before, []
        if not before or self._parts.is_in_flight():
            return False
        samples = []
        for old, new in zip(before, self._summaries(), strict=True):
            if new is None or not new.nonzeros:
                continue
            if old is not None and old.sample.shape != new.sample.shape:  # FSDP1 has gathered it.
                continue
            if old is None or int(old.nonzeros) != int(new.nonzeros):
                return True
            if not torch.equal(old.sample, new.sample):
                samples.append((old.sample, new.sample))
        # No patch sees a clip_grad_value_() that the program has imported by its name.
        return bool(samples) and not are_clamped(*zip(*samples, strict=True))
