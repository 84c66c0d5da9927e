"""Lets the library's velocities take and give PyTorch's tensors."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from . import _devices
from ._exchange.velocities import Velocities
from ._names import renamed
from ._tensors import ELEMENT_TYPES, array_of

_DTYPES = {code: dtype for dtype, code in ELEMENT_TYPES.items()}


class TensorVelocities(Velocities):
    """The velocities of gradients that are tensors."""

    def arrive(self, name: str, result: torch.Tensor) -> None:
        """Does what subtract() does, on the current stream."""
        if self.planned:
            stream = _devices.handle_of(_devices.current_stream(result.device))
            self.subtract(name, array_of(result), stream)

    def state_dict(self, marked: bool = False) -> dict[str, torch.Tensor]:
        """Returns copies of the last or the marked velocities on the CPU, by gradient name."""
        saved = {}
        for name, one in self.planned.items():
            saved[name] = torch.empty(one.shape, dtype=_DTYPES[one.dtype], device="cpu")
            self.get(name, array_of(saved[name]), marked)
        return saved

    def load_state_dict(self, saved: Mapping[str, torch.Tensor]) -> None:
        """Takes saved velocities as the last ones, by gradient name. Missing ones become zero."""
        saved = renamed(saved, self.planned)
        for name, one in self.planned.items():
            values = saved[name].to("cpu", _DTYPES[one.dtype]) if name in saved else None
            self.set(name, None if values is None else array_of(values.contiguous()))
