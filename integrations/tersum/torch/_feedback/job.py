"""Lets the residuals of an elastic job follow its loss scale and its clipping.

Such a job applies each step exactly once, and saves its own state, so it needs no more than that.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from .._groups import Backend
from .clipping import Norms
from .scales import Scaled, Scales


class JobFeedback:
    """The error feedback that an elastic job holds if its compressor keeps state."""

    def __init__(self, state: Any, backends: Sequence[Backend], residuals: Scaled) -> None:
        """Starts without a history.

        state: The job's shared state, which has its model and its GradScaler.
        backends: An all-reduce on each in turn must reach all ranks of this member.
        """
        self._state, self.scales = state, Scales(backends, residuals)

    def before_backward(self) -> Norms | None:
        """Rescales the residuals for a new loss scale and for the last step's clipping.

        It runs before a step's first gradient is sent. Returns an object that collects the gradient
        norms of this backward pass, or None if clipping does not need them.
        """
        self.scales.follow_scaler_of_job(self._state.scaler)
        return self.scales.norms_of_backward(None)  # a new member's weights have other versions

    def limit(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> float:
        """Returns the max_norm that clip_grad_norm_() should use in place of the user's."""
        if set(parameters).isdisjoint(self._state.model.parameters()):
            return max_norm
        return self.scales.limit(max_norm, norm)
