"""Converts the output of a compressor with momentum back into gradients.

Such a compressor returns the velocity v' = m v + g. The program gets v' - m v, from which SGD with
the same momentum computes v' again. Without compression error that is g itself. So the optimizer
needs no hook, and schedules, clipping, accumulation and other optimizers see what they would see
without compression.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

import torch

from . import _devices
from ._names import renamed


class Velocities:
    """Turns the velocities v' = m v + g that a compressor with momentum returns into gradients.

    For that it keeps the last velocity v of each gradient. No method waits for a GPU.
    """

    def __init__(self, momenta: Mapping[str, float], like: Mapping[str, torch.Tensor]) -> None:
        """Starts with a velocity of zero for each gradient that has a momentum.

        momenta: the momentum to undo, by the gradient's name.
        like: tensors with the gradients' shapes, dtypes and devices, by name.
        """
        self._momenta = {name: momentum for name, momentum in momenta.items() if momentum}
        self.last = {name: torch.zeros_like(like[name]) for name in self._momenta}
        self.marked: dict[str, torch.Tensor] = {}  # what undo() returns to
        self._arrived: dict[str, torch.Tensor] = {}
        self._finite: list[torch.Tensor] = []

    def arrive(self, name: str, result: torch.Tensor) -> None:
        """Turns the reduced `result` for `name` from a velocity into a gradient in place.

        It subtracts momentum times the last velocity, and notes the new one for end_step(). Call it
        also for gradients without momentum: they stay unchanged, but are checked for inf and NaN.
        """
        if not self._momenta or result.numel() == 0:
            return
        self._finite.append(torch.stack(torch.aminmax(result)).isfinite().all())
        if name in self._momenta:
            self._arrived[name] = result.clone()
            result.sub_(self.last[name], alpha=self._momenta[name])

    def end_step(self) -> None:
        """Ends a step, and makes the velocities that arrive() has noted the last ones.

        If any result of the step had an inf or NaN, all old velocities stay, as in the compressors.
        """
        if self._arrived:  # under overlap(), arrive() may have run on another stream
            _devices.keep_for_current_stream([*self._finite, *self._arrived.values()])
            finite = torch.stack(self._finite).all()
            for name, velocity in self._arrived.items():
                self.last[name] = torch.where(finite, velocity, self.last[name], out=velocity)
        self._arrived, self._finite = {}, []

    def scale(self, factor: float) -> None:
        """Multiplies the last velocities by `factor`, between steps, when residuals are scaled."""
        for velocity in {*self.last.values(), *self.marked.values()}:
            velocity.mul_(factor)

    def mark(self, but: Container[str] = ()) -> None:
        """Keeps the last velocities for undo(). Those named in `but` keep their earlier mark."""
        old = {name: one for name, one in self.marked.items() if name in but}
        self.marked = {**self.last, **old}

    def undo(self, names: Container[str]) -> None:
        """Gives these gradients the velocities that they had at mark(), between steps."""
        self.last.update({name: one for name, one in self.marked.items() if name in names})

    def load(self, last: Mapping[str, torch.Tensor]) -> None:
        """Copies saved velocities, by gradient name, into `self.last`. Missing ones become zero."""
        last = renamed(last, self.last)
        for name, velocity in self.last.items():
            if name in last:
                velocity.copy_(last[name].view_as(velocity))
            else:
                velocity.zero_()
