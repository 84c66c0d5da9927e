"""What the front ends for PyTorch do with gradients. It needs no compiled module."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from . import _torch_private
from ._arrays import Array
from ._library import DTYPES

ELEMENT_TYPES = {getattr(torch, name): n for name, n in DTYPES.items() if hasattr(torch, name)}


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor without autograd; a complex one as pairs of real numbers."""
    tensor = tensor.detach()
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def store(target: torch.Tensor, values: torch.Tensor) -> None:
    """Copies what as_real() gave, or a copy of that, back into `target`."""
    if target.device == values.device and target.data_ptr() == values.data_ptr():
        return
    with torch.no_grad():
        target.copy_(torch.view_as_complex(values) if target.is_complex() else values)


def array_of(tensor: torch.Tensor) -> Array:
    """The memory of a contiguous tensor, as the library takes it."""
    if tensor.layout != torch.strided or not tensor.is_contiguous():
        raise ValueError("the library takes dense, contiguous tensors only")
    if tensor.dtype not in ELEMENT_TYPES:
        raise ValueError(f"tensors of {tensor.dtype} cannot be exchanged")
    dtype, shape = ELEMENT_TYPES[tensor.dtype], tuple(tensor.shape)
    return Array(tensor.data_ptr(), tensor.numel(), dtype, not tensor.is_cpu, tensor, shape)


def gradient_type(parameter: torch.Tensor) -> torch.dtype:
    """The dtype of the parameter's gradients."""
    return getattr(parameter, "grad_dtype", None) or parameter.dtype


def zero_gradient(parameter: torch.Tensor) -> torch.Tensor:
    """A dense gradient of zeros."""
    return torch.zeros_like(parameter, dtype=gradient_type(parameter))


def writable(gradient: torch.Tensor) -> torch.Tensor:
    """The gradient; a copy if its elements share memory, as those of expand() do."""
    return gradient.clone() if not gradient.is_sparse and 0 in gradient.stride() else gradient


def nonzero_entries(dense: torch.Tensor, dimensions: int) -> torch.Tensor:
    """For each index of the first `dimensions`, whether any element there is not 0."""
    return dense.ne(0).reshape(*dense.shape[:dimensions], -1).any(-1)


def sparse_of(dense: torch.Tensor, entries: torch.Tensor) -> torch.Tensor:
    """A sparse tensor with the entries of `dense` that the mask `entries` names."""
    indices = entries.nonzero().t()
    return sparse_on(dense.device, indices, dense[tuple(indices)], dense.shape)


def sparse_on(
    device: torch.device, indices: torch.Tensor, values: torch.Tensor, shape: torch.Size
) -> torch.Tensor:
    """A sparse tensor of indices that are sorted and distinct."""
    parts = indices.to(device), values.to(device), shape
    return torch.sparse_coo_tensor(*parts, device=device, is_coalesced=True, check_invariants=False)


def on_gradient(parameter: torch.Tensor, hook: Callable[[torch.Tensor], None]) -> Any:
    """Calls `hook` when the parameter has a new gradient, also if it is frozen now.

    Returns what has remove().
    """
    with trainable(parameter):
        return parameter.register_post_accumulate_grad_hook(hook)


def can_be_trained(parameter: torch.Tensor) -> bool:
    """False for integers and the like, which never get a gradient."""
    return parameter.is_floating_point() or parameter.is_complex()


@contextlib.contextmanager
def trainable(parameter: torch.Tensor) -> Iterator[None]:
    """A context in which a frozen parameter takes hooks."""
    before = parameter.requires_grad
    parameter.requires_grad_(True)
    try:
        yield
    finally:
        parameter.requires_grad_(before)


class _Guarded(torch.Tensor):
    """A gradient that is not yet that of all ranks. Whoever reads it waits until it is."""

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        def resolve(value: Any) -> Any:
            if isinstance(value, cls):
                value.__dict__["on_read"]()
            return value.__dict__.get("successor", value) if isinstance(value, cls) else value

        args, kwargs = _torch_private.map_leaves(resolve, (args, kwargs or {}))
        with _torch_private.without_subclasses():
            return function(*args, **kwargs)


def guard(gradient: torch.Tensor, on_read: Callable[[], None]) -> None:
    """Calls `on_read` before anything looks at the gradient. That must release() it."""
    if type(gradient) is torch.Tensor:
        gradient.__dict__["on_read"] = on_read
        gradient.__class__ = _Guarded


def release(gradient: torch.Tensor | None) -> None:
    """Makes a guarded gradient a plain tensor again."""
    if isinstance(gradient, _Guarded):
        gradient.__class__ = torch.Tensor  # type: ignore[assignment]
        gradient.__dict__.pop("on_read")


def replace_gradient(parameter: torch.Tensor, result: torch.Tensor) -> None:
    """Gives the parameter another gradient. Who holds the old one gets the new one through it."""
    old, parameter.grad = parameter.grad, result
    if old is not None and old is not result:
        old.__dict__["successor"] = result
        guard(old, lambda: None)


class StandIns:
    """Zeros in place of gradients that this rank lacks and another one may have.

    Clipping and GradScaler leave out parameters without a gradient before they read any.
    """

    def __init__(self) -> None:
        self._placed: dict[torch.Tensor, tuple[torch.Tensor, Any]] = {}

    def place(self, parameter: torch.Tensor) -> torch.Tensor:
        """Gives the parameter zeros, which go when a backward pass comes to it."""
        self.remove(parameter)
        parameter.grad = zeros = zero_gradient(parameter)
        with trainable(parameter):
            hook = parameter.register_hook(lambda _: self.remove(parameter))
        self._placed[parameter] = zeros, hook
        return zeros

    def holds(self, parameter: torch.Tensor) -> bool:
        """True if the parameter's gradient is one of these."""
        return parameter in self._placed and self._placed[parameter][0] is parameter.grad

    def keep(self, parameter: torch.Tensor) -> None:
        """The zeros have become a real gradient."""
        if parameter in self._placed:
            self._placed.pop(parameter)[1].remove()

    def remove(self, parameter: torch.Tensor) -> None:
        """The parameter has no gradient again."""
        if self.holds(parameter):
            release(parameter.grad)
            parameter.grad = None
        self.keep(parameter)

    def remove_all(self) -> None:
        """An optimizer leaves a parameter alone that no rank has used."""
        for parameter in list(self._placed):
            self.remove(parameter)
