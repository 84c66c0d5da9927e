"""Finds the factor by which a GradScaler has multiplied the loss of an optimizer's gradients."""

from __future__ import annotations

import weakref
from typing import Any

import torch

from tersum import _patches

_all: weakref.WeakSet[LossScale] = weakref.WeakSet()


class LossScale:
    """Follows GradScaler.scale() for one optimizer, through the patch that compress() uses too.

    Horovod sees no forward pass. So a scaled loss counts for the optimizers that get gradients
    from its backward pass on, until one of them has its average.
    """

    def __init__(self) -> None:
        self._scale = 1.0
        self._offered: float | None = None
        self._undo: _patches.Undo | None = None
        _all.add(self)
        self.listen(True)

    def listen(self, is_needed: bool) -> None:
        """Starts or stops. Only state needs the scale, and reading it waits for the GPU."""
        if is_needed and self._undo is None:
            self._undo = _patches.LOSS_SCALE.add_method(self._note)
        elif not is_needed and self._undo is not None:
            self._undo()
            self._undo = None

    def _note(self, scaler: Any, outputs: Any) -> None:
        if not scaler.is_enabled():
            return
        self._offered = scale = float(scaler.get_scale())  # In a hook this would wait for the GPU.
        if isinstance(outputs, torch.Tensor) and outputs.requires_grad:
            outputs.register_hook(lambda _: setattr(self, "_offered", scale))

    def of_new_step(self) -> float:
        """Returns the scale of the gradients that arrive now."""
        self._scale = self._offered or self._scale
        return self._scale

    @staticmethod
    def end_step() -> None:
        """Keeps the last scaled loss from counting for the passes of other models."""
        for one in _all:
            one._offered = None
