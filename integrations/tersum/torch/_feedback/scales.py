"""Keeps residuals consistent with a program's loss scaling and gradient clipping."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from ... import _patches, _torch_private
from .._groups import Backend
from .clipping import Clipping, Norms
from .turns import Turns

# Measuring norms reads the gradients twice, so it stops after this long without clipping:
_MAX_UNCLIPPED = 64  # backward passes
_FIRST_UPDATES = 2  # weight updates, if the program has never clipped
_NO_LIMIT = 1e4  # with a max_norm this large a program only reads the norm, perhaps on one rank
_NUMBERS = ("unclipped", "versions", "has_clipped", "due")  # in history(), before "clipping"


class Scaled(Protocol):
    """Holds residuals. Source describes the methods."""

    def scale_residuals(self, factor: float) -> None: ...

    def set_loss_scale(self, before: float, now: float) -> None: ...


class _Unscaled:
    """Stands in for the GradScaler of a backward pass that has none."""

    def get_scale(self) -> float:
        """Returns the factor of such a pass's gradients."""
        return 1.0


class Scales:
    """Rescales one model's residuals when the loss scale changes or gradients are clipped.

    All ranks see the same norms and loss scales, so they make the same decisions.
    """

    _loss_scale: float | None  # the loss scale that the residuals are in
    _is_reported: bool  # The residuals' exchanges know that scale.
    _due: float  # the factor that follow() will apply to the residuals
    _unclipped: int  # the number of backward passes since the last clipping
    _versions: int  # the number of weight versions that backward passes have seen
    _version: int | None  # the last of these versions in this process

    def __init__(
        self,
        backends: Sequence[Backend],
        residuals: Scaled,
        wait: Callable[[], object] = lambda: None,
    ) -> None:
        """Starts without a history. Set the attribute `scaler` to follow a GradScaler.

        backends: An all-reduce on each in turn must reach all ranks of the model.
        wait: Waits for the gradients in flight, so that signals are not postponed meanwhile.
        """
        self._wait = wait
        self.scaler: Any = None
        self._residuals, self._clipping = residuals, Clipping(backends)
        self.finds_scaler = False  # Calls of scale() show which passes are scaled.
        self._is_scaled = False  # There has been such a call since the coming pass's first forward.
        self._has_clipped = self._has_new_loss = self._has_begun = False
        self.load(None)

    def note_forward(self) -> None:
        """Notes a forward pass with gradients, whose loss needs a call of scale() of its own."""
        if not (self._has_new_loss or _torch_private.is_in_backward()):
            self._has_new_loss, self._is_scaled = True, False

    def note_scaled(self, scaler: Any, follows: bool) -> None:
        """Notes a call of scale(). It adopts a given `scaler`, and may follow it at once."""
        self._is_scaled = True
        if scaler is not None and scaler is not self.scaler:
            self.scaler = scaler
            if follows:
                self.follow()

    def begin_pass(self) -> None:
        """Gives up the scaler if it has not scaled the pass that begins. Call it on all ranks.

        Nothing is concluded from a first pass whose residuals have no known scale.
        """
        is_unscaled = not self._is_scaled and (self.scaler is None or self._has_new_loss)
        is_known = self._has_begun or self._loss_scale is not None
        self._is_scaled, self._has_new_loss, self._has_begun = False, False, True
        if is_unscaled and is_known and self.finds_scaler and _patches.LOSS_SCALE.is_active:
            self._drop_scaler()

    def _drop_scaler(self) -> None:
        """Takes the loss scale out of the residuals, until `scaler` is set again."""
        self.scaler = _Unscaled()
        self.follow(with_clipping=False)

    def follow_scaler_of_job(self, scaler: Any) -> None:
        """Follows an elastic job's scaler. Without one, a checkpoint's loss scale is taken out."""
        self.scaler = scaler
        if scaler is None and self._loss_scale is not None:
            self._drop_scaler()
        self.follow()

    def norms_of_backward(self, version: int | None, adds_up: bool = False) -> Norms | None:
        """Counts a backward pass, and returns the accumulator for its gradient norms, or None.

        It returns None if the program does not seem to clip: after 64 backward passes without
        clipping, or after two weight updates if it has never clipped.

        version: The version counter of a trained weight, or None if ranks may disagree on when it
            changes.
        adds_up: If True, the norms of earlier backward passes are kept, as FSDP needs. Otherwise
            they are dropped, because DDP's average includes the earlier gradients.
        """
        self._unclipped += 1
        if not adds_up:
            self._clipping.norms = Norms()
        self._versions += version != self._version
        self._version = version
        if self._versions > 1 and not self._has_clipped:
            self._clipping.is_resumed = False  # the history is missing because it never clipped
        may_clip = self._has_clipped or self._versions <= _FIRST_UPDATES
        return self._clipping.norms if may_clip and self._unclipped <= _MAX_UNCLIPPED else None

    def forget_passes(self, count: int) -> None:
        """Takes back the norms and the clipping of the last backward passes, which were undone."""
        self._unclipped, self._due = max(0, self._unclipped - count), 1.0
        self._clipping.norms.clear()

    def limit(self, max_norm: float, norm: Any) -> float:
        """Returns the max_norm to clip with, in place of the user's. `norm` is the gradients' norm.

        The first call after a backward pass is collective, and notes how the next follow() must
        rescale the residuals. Later calls change max_norm by the same ratio. A max_norm of 1e4 or
        more counts as no clipping, and is returned as is, without communication.
        """
        if max_norm >= _NO_LIMIT:
            return max_norm
        if self._unclipped and max_norm > 0:
            self._unclipped, self._has_clipped = 0, True
            self._stretch = self._clipping.limit(max_norm) / max_norm
            total = float(norm.full_tensor() if hasattr(norm, "full_tensor") else norm)
            self._due *= self._clipping.factor_of_residuals(max_norm, total)
        return max_norm * self._stretch

    @property
    def is_just_loaded(self) -> bool:
        """Whether no backward pass with a version has been counted since load()."""
        return self._version is None

    @property
    def has_clipped(self) -> bool:
        """Whether the program has clipped, so that a checkpoint needs the clipping history."""
        return self._has_clipped

    def follow(self, with_clipping: bool = True) -> None:
        """Reports the loss scale, if that is new. Call it on all ranks, between backward passes.

        with_clipping: If True, the factor that limit() has noted is applied too, and then reset.
        """
        if with_clipping and self._due != 1:
            self._wait()
            Turns().rewrite(self._apply_due)
        scale = None if self.scaler is None else self.scaler.get_scale()
        if scale and (scale != self._loss_scale or not self._is_reported):
            self._wait()
            Turns().rewrite(lambda: self._report(scale))

    def _apply_due(self) -> None:
        """Multiplies the residuals by the factor that limit() has noted."""
        factor, self._due = self._due, 1.0
        self._residuals.scale_residuals(factor)

    def _report(self, scale: float) -> None:
        """Brings the residuals to this loss scale."""
        before, self._loss_scale, self._is_reported = self._loss_scale or scale, scale, True
        self._residuals.set_loss_scale(before, scale)

    def save(self) -> dict[str, Any]:
        """Returns the loss scale and the clipping history that go with the current residuals."""
        return {
            "loss_scale": self._loss_scale,
            "clipping": self._clipping.save(),
            "unclipped": self._unclipped,
            "versions": self._versions,
            "has_clipped": self._has_clipped,
            "due": self._due,
        }

    def history(self) -> Tensor:
        """Returns save()'s state without the loss scale, as a uint8 tensor of fixed size.

        state_of() converts it back into a state for load().
        """
        saved = self.save()
        own = torch.tensor([saved[name] for name in _NUMBERS], dtype=torch.float64, device="cpu")
        return torch.cat([own.view(torch.uint8), saved["clipping"]])

    def load(self, state: dict[str, Any] | None) -> None:
        """Restores what save() or state_of() returned. It does not change the residuals.

        Entries that `state` lacks are reset, and None resets all. But `has_clipped` becomes False
        only if `state` says so. An empty dict means a run that resumes without a saved history.
        """
        saved = state or {}
        self._loss_scale, self._is_reported = saved.get("loss_scale"), False
        self._due = saved.get("due", 1.0)
        self._unclipped = int(saved.get("unclipped", 0))
        self._stretch = 1.0  # the factor by which this step's max_norm is raised
        self._clipping.load(saved.get("clipping"))
        self._clipping.is_resumed = state is not None and "clipping" not in saved
        has_clipped = self._has_clipped or self._clipping.has_history
        self._has_clipped = bool(saved.get("has_clipped", has_clipped))
        self._versions, self._version = int(saved.get("versions", 0)), None


def state_of(history: Tensor) -> dict[str, Any]:
    """Converts a result of Scales.history() into a state for Scales.load()."""
    size = 8 * len(_NUMBERS)
    numbers = history[:size].to("cpu", copy=True).view(torch.float64).tolist()
    return {**dict(zip(_NUMBERS, numbers, strict=True)), "clipping": history[size:]}
