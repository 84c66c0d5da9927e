"""Lets error feedback follow what a program does to its gradients: loss scales and clipping."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ... import _torch_private
from .._gradients.clipping import Clipping, Lengths
from .._groups import Backend
from . import private

_PATIENCE = 64  # backward passes without clipping, after which no lengths are measured
_NO_LIMIT = 1e4  # with a limit like this a program only reads the norm, perhaps on one rank

_all: weakref.WeakKeyDictionary[Scales, None] = weakref.WeakKeyDictionary()  # in a fixed order


class Scales:
    """Of one model. All ranks see the same lengths and loss scales, so they decide alike."""

    def __init__(
        self, model: Any, backends: list[Backend], rescale: Callable[[float], None]
    ) -> None:
        """`rescale` is a method that multiplies the residuals."""
        _watch_the_process()
        for kind in torch.amp.GradScaler, *torch.amp.GradScaler.__subclasses__():
            if "scale" in vars(kind):
                _watch_scalers(kind)
        self._model, self._rescale = weakref.ref(model), weakref.WeakMethod(rescale)
        self._scaler: Any = None
        self._loss_scale: float | None = None  # that of the residuals
        self._clipping = Clipping(backends)
        self._unclipped = 0
        self._stretch = 1.0  # of this step's limits
        self._due = 1.0  # the residuals' next factor
        _all[self] = None

    def lengths_of_pass(self, adds_up: bool = False) -> Lengths | None:
        """A pass begins. Returns where it adds its lengths, if they are wanted.

        adds_up: its result is added to the earlier ones, as with FSDP. With DDP it includes them.
        """
        self._unclipped += 1
        if not adds_up:
            self._clipping.lengths = Lengths()
        return self._clipping.lengths if self._unclipped <= _PATIENCE else None

    def limit(self, parameters: list[Tensor], max_norm: float, norm: Any) -> float:
        """The length to clip these gradients to. A step's first call is collective."""
        model = self._model()
        if model is None or max_norm >= _NO_LIMIT or set(parameters).isdisjoint(model.parameters()):
            return max_norm
        if hasattr(model, "join_hook") and _torch_private.is_under_join(model):
            return max_norm  # ranks that have run out of inputs do not clip
        if self._unclipped and max_norm > 0:
            self._unclipped = 0
            self._stretch = self._clipping.limit(max_norm) / max_norm
            length = float(norm.full_tensor() if hasattr(norm, "full_tensor") else norm)
            self._due *= self._clipping.factor_of_residuals(max_norm, length)
        return max_norm * self._stretch

    def note_scaler(self, scaler: Any) -> None:
        """A loss is being scaled."""
        if scaler is not self._scaler and scaler.is_enabled():
            self._scaler = scaler
            self.follow()

    def follow(self) -> None:
        """Before a backward pass."""
        factor, self._due = self._due, 1.0
        if self._scaler is not None:
            scale = self._scaler.get_scale()
            factor *= scale / (self._loss_scale or scale)
            self._loss_scale = scale
        if factor != 1 and (rescale := self._rescale()):
            rescale(factor)

    def save(self) -> dict[str, Any]:
        """What belongs to the residuals as they are now."""
        return {
            "loss_scale": self._loss_scale,
            "clipping": self._clipping.save(),
            "unclipped": self._unclipped,
            "due": self._due,
        }

    def load(self, state: dict[str, Any]) -> None:
        """Restores what save() gave."""
        self._loss_scale, self._due = state["loss_scale"], state["due"]
        self._clipping.load(state["clipping"])
        self._unclipped = state["unclipped"]


def _limit(parameters: list[Tensor], max_norm: float, norm: Tensor) -> float:
    for scales in list(_all):
        max_norm = scales.limit(parameters, max_norm, norm)
    return max_norm


def _on_scaling(scaler: Any, *_: Any, **__: Any) -> None:
    for scales in list(_all):
        scales.note_scaler(scaler)


@functools.cache
def _watch_the_process() -> None:
    private.choose_limits(private.uncompiled(_limit))


@functools.cache
def _watch_scalers(kind: type) -> None:
    private.before(kind, "scale", private.uncompiled(_on_scaling))
