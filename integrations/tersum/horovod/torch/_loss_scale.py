"""Finds the factor by which a GradScaler has multiplied the loss of an optimizer's gradients."""

from __future__ import annotations

import contextlib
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
        self._scaler, self._scale = None, 1.0
        self._offered: tuple[Any, float] | None = None
        self._undo: _patches.Undo | None = None
        _all.add(self)

    def listen(self, is_needed: bool) -> None:
        """Starts or stops. Only state needs the scale, and reading it waits for the GPU."""
        if is_needed and self._undo is None:
            undo = contextlib.ExitStack()
            undo.callback(_patches.LOSS_SCALE.add_method(self._note))
            # The first gradients may arrive inside unscale_(), which then creates the watch of the
            # loop. The watch hears of that call's end only if the patch was there before.
            for patch in (patch for patch in _patches.REWRITES if patch.exists):
                undo.callback(patch.add_method(self._keep_patch, only_looks=True))
            self._undo = undo.close
        elif not is_needed and self._undo is not None:
            self._undo()
            self._undo = None

    def _keep_patch(self, is_done: bool) -> None:
        """Does nothing. A patch stays installed only while it has a listener."""

    def _note(self, scaler: Any, outputs: Any) -> None:
        if not scaler.is_enabled():
            return
        self._offered = offer = scaler, float(scaler.get_scale())  # No hook may wait for the GPU.
        for loss in outputs if isinstance(outputs, (list, tuple)) else [outputs]:
            if isinstance(loss, torch.Tensor) and loss.requires_grad:
                loss.register_hook(lambda _: setattr(self, "_offered", offer))

    def of_new_step(self, has_pass: bool) -> float:
        """Returns the scale of the gradients that arrive now, or that the other ranks have."""
        if has_pass and self._offered is None and _patches.LOSS_SCALE.is_active:
            self._scaler, self._scale = None, 1.0
        self._scaler, self._scale = self._offered or (self._scaler, self._scale)
        if self._scaler is not None and not has_pass:
            self._scale = float(self._scaler.get_scale())
        return self._scale

    @staticmethod
    def end_step() -> None:
        """Keeps the last scaled loss from counting for the passes of other models."""
        for one in _all:
            one._offered = None
