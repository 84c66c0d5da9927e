"""Lets DDP's buckets stand in for gradients whose own memory a CUDA graph will reuse."""

from __future__ import annotations

from collections.abc import Container, Sequence

import torch
from torch import Tensor

from ...._exchange.plan import Segment


def strides_in_bucket(parameter: Tensor) -> tuple[int, ...]:
    """Returns the strides in DDP's bucket: the parameter's, unless they have gaps or overlap."""
    if torch.empty_like(parameter, device="meta").stride() == parameter.stride():
        return parameter.stride()
    return torch.empty(parameter.shape, device="meta").stride()


def segments_in_bucket(name: str, parameter: Tensor) -> tuple[Segment, ...]:
    """Describes a gradient whose axes lie in another order in DDP's bucket, and no other."""
    if parameter.is_contiguous() or parameter.is_complex():
        return ()
    axes = sorted(zip(strides_in_bucket(parameter), parameter.shape), reverse=True)
    return (Segment(name, parameter.numel(), tuple(size for _, size in axes)),)


def view_in_bucket(parameter: Tensor, values: Tensor, strides: Sequence[int]) -> Tensor:
    """Views the flat bucket slice `values` with the parameter's shape and DDP's `strides`."""
    if parameter.is_complex():
        values = torch.view_as_complex(values.view(-1, 2))
    return values.as_strided(parameter.shape, strides)


class Loans:
    """Knows which gradients lie in DDP's buckets, although DDP keeps gradients apart from them."""

    def __init__(self) -> None:
        self._addresses: dict[Tensor, int] = {}

    def lend(self, parameter: Tensor, view: Tensor) -> Tensor:
        """Notes that `view`, which it returns, will take the place of the parameter's gradient."""
        if parameter.grad is not None and parameter.grad.data_ptr() != view.data_ptr():
            self._addresses[parameter] = view.data_ptr()
        return view

    def end(self, in_flight: Container[Tensor]) -> None:
        """Copies the gradients that the program has kept, or DDP's next backward pass would fail.

        in_flight: The parameters whose gradients have not arrived, and will be dropped.
        """
        addresses, self._addresses = self._addresses, {}
        for parameter, address in addresses.items():
            gradient = None if parameter in in_flight else parameter.grad
            if gradient is not None and gradient.data_ptr() == address:
                parameter.grad = gradient.detach().clone()
