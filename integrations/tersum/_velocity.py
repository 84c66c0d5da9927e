"""Lets the library's velocities take and give PyTorch's tensors."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import torch

from ._arrays import Array
from ._exchange.plan import Planned
from ._names import renamed
from ._tensors import ELEMENT_TYPES, array_of

_DTYPES = {code: dtype for dtype, code in ELEMENT_TYPES.items()}


class Holder(Protocol):
    """An exchange with velocities. KeptExchange describes the methods."""

    def with_velocity(self) -> dict[str, Planned]: ...

    def velocities(self) -> dict[str, bytearray]: ...

    def set_velocities(self, given: Mapping[str, Array]) -> None: ...


def velocities_of(exchange: Holder) -> dict[str, torch.Tensor]:
    """Returns copies of the velocities on the CPU, by gradient name."""
    planned, saved = exchange.with_velocity(), {}
    for name, values in exchange.velocities().items():
        shape, dtype = planned[name].shape, _DTYPES[planned[name].dtype]
        saved[name] = torch.empty(shape, dtype=dtype, device="cpu")
        if values:
            saved[name].view(-1).copy_(torch.frombuffer(values, dtype=dtype))
    return saved


def load_velocities(exchange: Holder, saved: Mapping[str, torch.Tensor]) -> None:
    """Takes saved velocities as the last ones, by gradient name. Missing ones become zero."""
    planned = exchange.with_velocity()
    tensors = {
        name: one.to("cpu", _DTYPES[planned[name].dtype]).contiguous()
        for name, one in renamed(saved, planned).items()
        if name in planned
    }
    exchange.set_velocities({name: array_of(one) for name, one in tensors.items()})
