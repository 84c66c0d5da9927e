"""Lets error feedback follow what a program does to its gradients: loss scales and clipping."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from .._groups import Backend
from .clipping import Clipping, Lengths

# Lengths cost two passes over the gradients. They are measured until so many have gone unclipped:
_PATIENCE = 64  # backward passes
_FIRST_UPDATES = 2  # updates of the weights, if the program has never clipped
_NO_LIMIT = 1e4  # with a limit like this a program only reads the norm, perhaps on one rank
_NUMBERS = ("unclipped", "versions", "has_clipped", "due")  # in history(), before "clipping"


class Scales:
    """Of one model. All ranks see the same lengths and loss scales, so they decide alike."""

    _loss_scale: float | None  # that of the residuals
    _due: float  # the residuals' next factor
    _unclipped: int  # backward passes
    _versions: int  # that a weight has had in backward passes
    _version: int | None  # its last one in this process

    def __init__(self, backends: Sequence[Backend], rescale: Callable[[float], None]) -> None:
        """`rescale` multiplies the residuals."""
        self.scaler: Any = None
        self._rescale, self._clipping = rescale, Clipping(backends)
        self._has_clipped = False
        self.load(None)

    def lengths_of_pass(self, version: int | None, adds_up: bool = False) -> Lengths | None:
        """A pass begins. Returns where it adds its lengths, if they are wanted.

        version: of a trained weight; None if ranks may disagree on when it changes.
        adds_up: its result is added to the earlier ones, as with FSDP. With DDP it includes them.
        """
        self._unclipped += 1
        if not adds_up:
            self._clipping.lengths = Lengths()
        self._versions += version != self._version
        self._version = version
        if self._versions > 1 and not self._has_clipped:
            self._clipping.is_resumed = False  # it has no history because it has not clipped
        may_clip = self._has_clipped or self._versions <= _FIRST_UPDATES
        return self._clipping.lengths if may_clip and self._unclipped <= _PATIENCE else None

    def limit(self, max_norm: float, norm: Any) -> float:
        """The length to clip the gradients to. A step's first call is collective."""
        if max_norm >= _NO_LIMIT:
            return max_norm
        if self._unclipped and max_norm > 0:
            self._unclipped, self._has_clipped = 0, True
            self._stretch = self._clipping.limit(max_norm) / max_norm
            length = float(norm.full_tensor() if hasattr(norm, "full_tensor") else norm)
            self._due *= self._clipping.factor_of_residuals(max_norm, length)
        return max_norm * self._stretch

    @property
    def has_clipped(self) -> bool:
        """Whether save() has more than a run without clipping needs."""
        return self._has_clipped

    def follow(self, with_clipping: bool = True) -> None:
        """Brings the residuals up to date. Between backward passes."""
        factor = 1.0
        if with_clipping:
            factor, self._due = self._due, 1.0
        if self.scaler is not None:
            scale = self.scaler.get_scale()
            factor *= scale / (self._loss_scale or scale)
            self._loss_scale = scale
        if factor != 1:
            self._rescale(factor)

    def save(self) -> dict[str, Any]:
        """What belongs to the residuals as they are now."""
        return {
            "loss_scale": self._loss_scale,
            "clipping": self._clipping.save(),
            "unclipped": self._unclipped,
            "versions": self._versions,
            "has_clipped": self._has_clipped,
            "due": self._due,
        }

    def history(self) -> Tensor:
        """What save() gives but the loss scale, as bytes that are always equally many."""
        saved = self.save()
        own = torch.tensor([saved[name] for name in _NUMBERS], dtype=torch.float64, device="cpu")
        return torch.cat([own.view(torch.uint8), saved["clipping"]])

    def load(self, state: dict[str, Any] | None) -> None:
        """Restores what save() gave, or a part of it; with None it starts anew."""
        saved = state or {}
        self._loss_scale = saved.get("loss_scale")
        self._due = saved.get("due", 1.0)
        self._unclipped = int(saved.get("unclipped", 0))
        self._stretch = 1.0  # of this step's limits
        self._clipping.load(saved.get("clipping"))
        self._clipping.is_resumed = state is not None and "clipping" not in saved
        has_clipped = self._has_clipped or self._clipping.has_history
        self._has_clipped = bool(saved.get("has_clipped", has_clipped))
        self._versions, self._version = int(saved.get("versions", 0)), None


def state_of(history: Tensor) -> dict[str, Any]:
    """What Scales.load() takes, from Scales.history()."""
    size = 8 * len(_NUMBERS)
    numbers = history[:size].to("cpu", copy=True).view(torch.float64).tolist()
    return {**dict(zip(_NUMBERS, numbers, strict=True)), "clipping": history[size:]}
