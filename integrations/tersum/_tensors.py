"""Tensor and gradient helpers that the PyTorch front ends share. They need no compiled module."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle, unserializable_hook

from . import _torch_private
from ._arrays import Array
from ._library import DTYPES

ELEMENT_TYPES = {getattr(torch, name): n for name, n in DTYPES.items() if hasattr(torch, name)}
_ROUNDED_AT_ONCE, _MOST_PARTS = 1 << 18, 64  # add_rounded() converts so many elements, or a part
_HASH_WORDS = {1: torch.uint8, 2: torch.int16}  # Wider elements are cut into int32.
_HASH_COLUMNS = 4099  # It is a prime, so that a matrix's rows begin in different columns.
_HASH_SCRATCH, _HASH_SCRATCH_ON_GPU = 1 << 21, 1 << 25
_SAMPLED = 1 << 13
_ROUNDED_AT_ONCE_ON_GPU = 1 << 22  # There a launch costs more than a copy that misses the cache.


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor detached. A complex tensor is viewed as pairs of real numbers."""
    tensor = tensor.detach()
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def store(target: torch.Tensor, values: torch.Tensor) -> None:
    """Writes `values`, the result of as_real(target) or a copy of it, back into `target`.

    It does nothing if both start at the same address.
    """
    if target.device == values.device and target.data_ptr() == values.data_ptr():
        return
    with torch.no_grad():
        target.copy_(torch.view_as_complex(values) if target.is_complex() else values)


def add_rounded(total: torch.Tensor, values: torch.Tensor) -> None:
    """Rounds `values` to the dtype of `total` and adds them to it, without a copy of their size."""
    at_once = _ROUNDED_AT_ONCE if total.is_cpu else _ROUNDED_AT_ONCE_ON_GPU
    if not total.is_cpu and torch.promote_types(total.dtype, values.dtype) == total.dtype:
        total.add_(values)  # Widening is exact, and a GPU does it without a copy.
        return
    if values.dtype == total.dtype or values.numel() <= at_once:
        total.add_(values.to(total.dtype))
        return
    parts = min(_MOST_PARTS, math.ceil(values.numel() / at_once))
    for target, part in zip(total.chunk(parts), values.chunk(parts)):
        target.add_(part.to(total.dtype))


@functools.cache
def _hash_factors(device: torch.device) -> torch.Tensor:
    """Returns random int64 that are the same everywhere. They are odd, so that no bit is lost."""
    generator = torch.Generator().manual_seed(0)
    halves = torch.randint(1 << 62, (_HASH_COLUMNS + 1,), generator=generator, device="cpu")
    return (halves * 2 + 1).to(device)


def _hash_of_words(words: torch.Tensor, scratch: int) -> torch.Tensor:
    """Lays integers out in rows, and returns a weighted sum of the columns' and the rows' sums."""
    factors = _hash_factors(words.device)
    if len(words) <= _HASH_COLUMNS:
        return (words * factors[: len(words)]).sum()
    rest = len(words) % _HASH_COLUMNS
    columns, rows = words.new_zeros(_HASH_COLUMNS, dtype=torch.int64), []
    columns[:rest] = words[:rest]
    for part in words[rest:].view(-1, _HASH_COLUMNS).split(max(scratch // 8 // _HASH_COLUMNS, 1)):
        wide = part.long()
        columns += wide.sum(0)
        rows.append(wide.sum(1))
    of_rows = _hash_of_words(torch.cat(rows), scratch)
    return (columns * factors[:-1]).sum() + of_rows * factors[-1]


def start_digest(tensor: torch.Tensor, scratch: int = 0) -> torch.Tensor:
    """Returns a hash of a tensor's bits as an int64 scalar on its device, and does not wait.

    It depends on the order of the elements, but not on the shape, the strides or the device. Of a
    DTensor it covers this rank's shard. Nothing stores it, so its formula may change.

    scratch: So many bytes hold the elements that are widened at a time. With 0 the device decides.
    """
    own: Any = tensor.detach()
    own = own.to_local() if hasattr(own, "to_local") else own
    flat = as_real(own if own.layout == torch.strided else own.to_dense()).resolve_neg()
    flat = flat.contiguous().as_strided((flat.numel(),), (1,))
    scratch = scratch or (_HASH_SCRATCH if flat.is_cpu else _HASH_SCRATCH_ON_GPU)
    return _hash_of_words(flat.view(_HASH_WORDS.get(flat.itemsize, torch.int32)), scratch)


def digests_of(tensors: Iterable[torch.Tensor], scratch: int = 0) -> list[int]:
    """Returns the value of start_digest() for each tensor. For one GPU it waits only once."""
    hashes = [start_digest(one, scratch) for one in tensors]
    if len({one.device for one in hashes}) == 1:
        return list(torch.stack(hashes).tolist())
    return list(map(int, hashes))


def digest_of(tensor: torch.Tensor) -> int:
    """Returns the value of start_digest(), for which it waits."""
    return int(start_digest(tensor))


def digest_of_replica(weight: torch.Tensor) -> int:
    """Returns digest_of() with infinity for each NaN, whose bits depend on the hardware."""
    values = as_real(weight if weight.layout == torch.strided else weight.detach().to_dense())
    parts = values.reshape(-1).split(_HASH_SCRATCH_ON_GPU // 8)
    return hash(tuple(digests_of(one.masked_fill(one.isnan(), math.inf) for one in parts)))


def sample_of(weight: torch.Tensor) -> torch.Tensor:
    """Returns a copy of some thousand evenly spaced elements of a dense tensor."""
    values = as_real(weight).reshape(-1)
    return values[:: values.numel() // _SAMPLED | 1].clone()


def are_clamped(before: Iterable[torch.Tensor], after: Iterable[torch.Tensor]) -> bool:
    """Returns whether samples have changed, and just as clamp_() to a range around 0 would do it.

    A Wasserstein GAN treats its weights so. That is no update, since it uses no gradient.
    """
    pairs = [pair for pair in zip(before, after) if not torch.equal(*pair)]
    if any(old.shape != new.shape for old, new in pairs):
        return False
    if all(old.min() == old.max() for old, _ in pairs):  # An update of equal weights may look so.
        return False
    low = min(0.0, *(float(new.min()) for _, new in pairs))
    high = max(0.0, *(float(new.max()) for _, new in pairs))
    return all(torch.equal(old.float().clamp(low, high), new.float()) for old, new in pairs)


def array_of(tensor: torch.Tensor) -> Array:
    """Describes a tensor's memory for the C interface, without a copy.

    Raises ValueError unless the tensor is dense, contiguous and of a supported dtype.
    """
    if tensor.layout != torch.strided or not tensor.is_contiguous():
        raise ValueError("Tersum supports only dense, contiguous tensors")
    if tensor.dtype not in ELEMENT_TYPES:
        raise ValueError(f"tensors of {tensor.dtype} cannot be exchanged")
    dtype, shape = ELEMENT_TYPES[tensor.dtype], tuple(tensor.shape)
    return Array(tensor.data_ptr(), tensor.numel(), dtype, not tensor.is_cpu, tensor, shape)


def gradient_type(parameter: torch.Tensor) -> torch.dtype:
    """Returns the dtype of the parameter's gradients: its grad_dtype if set, else its own dtype."""
    return getattr(parameter, "grad_dtype", None) or parameter.dtype


def zero_gradient(parameter: torch.Tensor) -> torch.Tensor:
    """Returns a dense tensor of zeros with the shape and dtype of the parameter's gradient."""
    return torch.zeros_like(parameter, dtype=gradient_type(parameter))


def writable(gradient: torch.Tensor) -> torch.Tensor:
    """Returns the gradient, or a copy if its elements share memory, as they do after expand()."""
    return gradient.clone() if not gradient.is_sparse and 0 in gradient.stride() else gradient


def nonzero_entries(dense: torch.Tensor, dimensions: int) -> torch.Tensor:
    """Returns a bool mask of shape dense.shape[:dimensions].

    An entry is true if any element in the remaining dimensions is nonzero.
    """
    return dense.ne(0).reshape(*dense.shape[:dimensions], -1).any(-1)


def sparse_of(dense: torch.Tensor, entries: torch.Tensor) -> torch.Tensor:
    """Returns a coalesced sparse COO tensor with the entries of `dense` that a mask selects.

    `entries` is that mask. It covers the leading dimensions, which become the sparse ones.
    """
    indices = entries.nonzero().t()
    return sparse_on(dense.device, indices, dense[tuple(indices)], dense.shape)


def sparse_on(
    device: torch.device, indices: torch.Tensor, values: torch.Tensor, shape: torch.Size
) -> torch.Tensor:
    """Builds a coalesced sparse COO tensor on `device`. The indices must be sorted and distinct."""
    parts = indices.to(device), values.to(device), shape
    return torch.sparse_coo_tensor(*parts, device=device, is_coalesced=True, check_invariants=False)


class GradientHook:
    """A post-accumulate hook that runs after the program's own, even those registered later.

    The program's hooks on the parameter and on its AccumulateGrad node then see and edit the local
    gradient before it is sent. A permanent hook on that node would not survive Module.to().
    """

    def __init__(self, parameter: torch.Tensor, hook: Callable[[torch.Tensor], None]) -> None:
        """Calls hook(parameter) after each accumulation. The parameter may be frozen at present."""
        self._hook = hook
        self._on_node: RemovableHandle | None = None
        with trainable(parameter):
            self._after = parameter.register_post_accumulate_grad_hook(self._after_accumulation)
            self._before = parameter.register_hook(unserializable_hook(lambda _: self._move_last()))

    @property
    def is_last(self) -> bool:
        """Whether no hook follows. FSDP2 calls the hooks itself, in the order of registration."""
        return bool(next(reversed(self._after.hooks_dict_ref() or {}), None) == self._after.id)

    def _move_last(self) -> None:
        """Moves the hook behind all others. It runs just before the gradient is accumulated."""
        hooks = self._after.hooks_dict_ref()
        if hooks and not self.is_last:
            # Autograd reads the underlying dict, whose order move_to_end() does not change.
            hooks[self._after.id] = hooks.pop(self._after.id)

    def _after_accumulation(self, parameter: torch.Tensor) -> None:
        """Calls the hook, or defers it if the AccumulateGrad node has hooks, which run later."""
        self._leave_node()  # An exception in one of them may have left it there.
        if (node := _torch_private.running_accumulator(parameter)) is not None:

            def after_node(*_: Any) -> None:
                self._leave_node()
                self._hook(parameter)

            self._on_node = handle = node.register_hook(after_node)
            if len(handle.hooks_dict_ref()) > 1:
                return
            self._leave_node()  # Autograd has already decided not to run this node's hooks.
        self._hook(parameter)

    def _leave_node(self) -> None:
        """Removes the deferred call from the AccumulateGrad node, if there is one."""
        if self._on_node is not None:
            self._on_node.remove()
            self._on_node = None

    def remove(self) -> None:
        """Removes the hook."""
        self._leave_node()
        self._before.remove()
        self._after.remove()


def can_be_trained(parameter: torch.Tensor) -> bool:
    """Returns whether the parameter's dtype allows gradients: integers never get one."""
    return parameter.is_floating_point() or parameter.is_complex()


@contextlib.contextmanager
def trainable(parameter: torch.Tensor) -> Iterator[None]:
    """Sets requires_grad inside the context, so that hooks can be added to a frozen parameter."""
    before = parameter.requires_grad
    parameter.requires_grad_(True)
    try:
        yield
    finally:
        parameter.requires_grad_(before)


class _Guarded(torch.Tensor):
    """A gradient tensor that runs a callback before each operation, to wait for its reduction."""

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Calls the on_read() callback of each guarded argument, and then runs the operation.

        An argument that replace_gradient() has superseded, and that is still guarded, is replaced
        by the new gradient.
        """

        def resolve(value: Any) -> Any:
            """Runs a guarded tensor's callback, and returns the value to use in the operation."""
            if isinstance(value, cls):
                value.__dict__["on_read"]()
            return value.__dict__.get("successor", value) if isinstance(value, cls) else value

        args, kwargs = _torch_private.map_leaves(resolve, (args, kwargs or {}))
        with _torch_private.without_subclasses():
            return function(*args, **kwargs)


def guard(gradient: torch.Tensor, on_read: Callable[[], None]) -> None:
    """Makes every operation on the gradient call `on_read` first, until release() is called.

    `on_read` must call release() before it uses the gradient. This changes the tensor's class in
    place. It does nothing for an instance of a tensor subclass, or one that is already guarded.
    """
    if type(gradient) is torch.Tensor:
        gradient.__dict__["on_read"] = on_read
        gradient.__class__ = _Guarded


def release(gradient: torch.Tensor | None) -> None:
    """Undoes guard(), so that the gradient is a plain tensor again. Ignores other values."""
    if isinstance(gradient, _Guarded):
        gradient.__class__ = torch.Tensor  # type: ignore[assignment]
        gradient.__dict__.pop("on_read")


def replace_gradient(parameter: torch.Tensor, result: torch.Tensor) -> None:
    """Sets parameter.grad to `result`, and redirects operations on the old gradient to it.

    So code that has kept the old tensor sees the new values. That does not work if the old
    gradient is an instance of a tensor subclass.
    """
    old, parameter.grad = parameter.grad, result
    if old is not None and old is not result:
        old.__dict__["successor"] = result
        guard(old, lambda: None)


class StandIns:
    """Puts zeros in place of gradients that this rank lacks but another rank may have.

    Gradient clipping and GradScaler filter out parameters without a gradient before they read any,
    so they would miss a gradient that only the reduction brings.
    """

    def __init__(self) -> None:
        """Starts without any placeholders."""
        self._placed: dict[torch.Tensor, tuple[torch.Tensor, Any]] = {}

    def place(self, parameter: torch.Tensor) -> torch.Tensor:
        """Sets parameter.grad to a new placeholder of zeros, and returns that.

        When a backward pass reaches the parameter, the placeholder is removed before the real
        gradient is accumulated.
        """
        self.remove(parameter)
        parameter.grad = zeros = zero_gradient(parameter)
        with trainable(parameter):
            hook = parameter.register_hook(lambda _: self.remove(parameter))
        self._placed[parameter] = zeros, hook
        return zeros

    def holds(self, parameter: torch.Tensor) -> bool:
        """Returns whether the parameter's gradient is a placeholder from place()."""
        return parameter in self._placed and self._placed[parameter][0] is parameter.grad

    def keep(self, parameter: torch.Tensor) -> None:
        """Leaves parameter.grad as it is, and no longer treats it as a placeholder to remove."""
        if parameter in self._placed:
            self._placed.pop(parameter)[1].remove()

    def remove(self, parameter: torch.Tensor) -> None:
        """Resets parameter.grad to None if it is still a placeholder, and stops tracking it."""
        if self.holds(parameter):
            release(parameter.grad)
            parameter.grad = None
        self.keep(parameter)

    def remove_all(self) -> None:
        """Resets each gradient that is still a placeholder to None, so that optimizers skip it."""
        for parameter in list(self._placed):
            self.remove(parameter)
