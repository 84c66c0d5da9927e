"""Keeps residuals on the scale of the gradients that they will be added to.

Two things change that scale. A GradScaler multiplies all gradients. And clipping shortens a
gradient after the exchange, but not what error feedback has held back of it: that would arrive in
the next steps, and drown their gradients.

Clipping that shortens every step alike needs no care, because it shortens the residuals when they
arrive. So only a step that is clipped much more than the recent ones has its residuals shortened.
"""

from __future__ import annotations

import functools
import math
import statistics
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from . import private

_RECENT_STEPS = 9
_OUTLIER = 0.5  # of the usual clipping factor

_all: weakref.WeakKeyDictionary[Scales, None] = weakref.WeakKeyDictionary()  # in a fixed order


class Scales:
    """Of one model. All ranks see the same norms and loss scales, so they decide alike."""

    def __init__(self, parameters: Iterable[Tensor], rescale: Callable[[float], None]) -> None:
        """`rescale` multiplies the residuals."""
        _watch_the_process()
        self._parameters, self._rescale = set(parameters), weakref.WeakMethod(rescale)
        self._scaler: Any = None
        self._loss_scale: float | None = None  # that of the residuals
        self._recent = [1.0]
        self._clipped: tuple[float, Tensor] | None = None  # read late: the norm may be on a GPU
        self._due = 1.0
        _all[self] = None

    def note_clipping(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> None:
        """These parameters' gradients are being clipped."""
        if math.isfinite(max_norm) and not self._parameters.isdisjoint(parameters):
            self._clipped = max_norm, norm.detach()

    def note_scaler(self, scaler: Any) -> None:
        """A loss is being scaled."""
        if scaler is not self._scaler and scaler.is_enabled():
            self._scaler = scaler
            self.follow()

    def _read_clipping(self) -> None:
        if self._clipped is None:
            return
        (max_norm, tensor), self._clipped = self._clipped, None
        norm = float(tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor)
        if math.isfinite(norm) and max_norm > 0:
            factor = max_norm / max(norm, max_norm)
            relative = factor / statistics.median_low(self._recent)
            if relative < _OUTLIER:
                self._due *= relative
            self._recent = [*self._recent, factor][-_RECENT_STEPS:]

    def follow(self) -> None:
        """Before a backward pass."""
        self._read_clipping()
        factor, self._due = self._due, 1.0
        if self._scaler is not None:
            scale = self._scaler.get_scale()
            factor *= scale / (self._loss_scale or scale)
            self._loss_scale = scale
        if factor != 1 and (rescale := self._rescale()):
            rescale(factor)

    def save(self) -> dict[str, Any]:
        """What belongs to the residuals as they are now."""
        self._read_clipping()
        return {"loss_scale": self._loss_scale, "recent": list(self._recent), "due": self._due}

    def load(self, state: dict[str, Any]) -> None:
        """Restores what save() gave."""
        self._loss_scale, self._recent = state["loss_scale"], list(state["recent"])
        self._due, self._clipped = state["due"], None


def _on_clipping(parameters: list[Tensor], max_norm: float, norm: Tensor) -> None:
    for scales in list(_all):
        scales.note_clipping(parameters, max_norm, norm)


def _on_scaling(scaler: Any, *_: Any, **__: Any) -> None:
    for scales in list(_all):
        scales.note_scaler(scaler)


@functools.cache
def _watch_the_process() -> None:
    private.on_clipping(_on_clipping)
    private.before(torch.amp.GradScaler, "scale", private.uncompiled(_on_scaling))
