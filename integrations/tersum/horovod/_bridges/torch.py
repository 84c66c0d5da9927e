"""Hands the gradients of Keras on PyTorch to the reducer, in the memory of their device."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import keras  # type: ignore[import-not-found, import-untyped, unused-ignore]
import numpy as np
import torch

from ... import _beside, _devices
from ..._arrays import Array as Memory
from ..._tensors import array_of, digest_of, digest_of_replica
from .. import _job
from .._host.early import Backward
from .._host.reducer import Reducer
from .._host.sources import Dense, Gradient, Resident, Source, source_of
from .torch_hooks import Guess

to_tensor = np.asarray


class _Tensor(Resident):
    """A gradient that is computed on the current stream. Nothing here changes its values."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.tensor, self.shape = tensor.detach(), tuple(tensor.shape)
        self._stream = None
        if _devices.is_gpu(tensor.device):
            self._stream = _devices.current_stream(tensor.device)

    def memory(self) -> tuple[Memory, int | None]:
        return array_of(self.tensor), _devices.handle_of(self._stream)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Any:
        return np.array(keras.ops.convert_to_numpy(self.tensor), dtype)

    def times(self, factor: float) -> Gradient:
        return _Tensor(self.tensor * factor)

    def plus(self, total: Gradient, source: Source) -> Gradient:
        return _Tensor(self.tensor.clone() if total is None else _tensor_of(total) + self.tensor)

    def is_finite(self) -> bool:
        return bool(self.tensor.isfinite().all())


def _tensor_of(value: Any) -> torch.Tensor:
    """Returns the dense tensor of a gradient or variable of any kind."""
    if isinstance(value, _Tensor):
        return value.tensor
    if isinstance(value, keras.Variable):
        value = value.value
    if not isinstance(value, torch.Tensor):
        value = keras.ops.convert_to_tensor(value, getattr(value, "dtype", None))
    tensor: torch.Tensor = value
    return tensor.to_dense() if tensor.is_sparse else tensor


def _source_of(variable: Any) -> Source:
    if isinstance(variable, keras.Variable):
        return source_of(variable)
    dtype = keras.backend.standardize_dtype(variable.dtype)
    return Source("a tensor", variable.shape, dtype, is_variable=False)


def _may_overflow(gradients: Sequence[_Tensor | None]) -> bool:
    """Returns False if all are finite. Their device adds them up, and sends one number."""
    tensors = [gradient.tensor for gradient in gradients if gradient is not None]
    sums = [one.sum(dtype=torch.promote_types(one.dtype, torch.float32)) for one in tensors]
    return bool(sums) and not torch.stack([one.to(sums[0]) for one in sums]).sum().isfinite()


class _Link:
    """What the bridge keeps of a Reducer: the device of its exchange, and its early gradients."""

    def __init__(self, reducer: Reducer, parameters: Sequence[torch.Tensor]) -> None:
        gpus = (one.device for one in parameters if _devices.is_gpu(one.device))
        self.device = device = next(gpus, torch.device("cpu"))
        if _devices.is_gpu(device) and reducer.options.process_set.included():
            _beside.share_device(_job.process_set(reducer.options.process_set).communicator)
        reference = weakref.ref(reducer)

        def stage(source: Source, gradient: Dense) -> Dense:
            if not isinstance(gradient, _Tensor):  # These are the zeros for a missing gradient.
                dtype = getattr(torch, source.dtype.name)
                return _Tensor(torch.zeros(source.shape, dtype=dtype, device=device))
            layout = torch.contiguous_format
            return _Tensor(gradient.tensor.to(device, memory_format=layout, copy=True))

        def offer(backward: Backward, index: int, gradient: torch.Tensor) -> None:
            if (alive := reference()) is not None:
                alive.offer(backward, index, _Tensor(gradient), stage)

        self.stage, self.guess = stage, Guess(offer)


_links: weakref.WeakKeyDictionary[Reducer, _Link] = weakref.WeakKeyDictionary()


def reduce(
    reducer: Reducer,
    variables: Sequence[Any],
    values: Sequence[Any],
    gradients: Sequence[Any],
    scale: Any,
    applies: bool,
) -> tuple[Any, list[Any]]:
    """Returns whether the step has had all its backward passes, and the reduced gradients.

    values: the variables again, or the tensors that stand for them in a stateless call.
    """
    sources, parameters = list(map(_source_of, variables)), list(map(_tensor_of, variables))
    if reducer not in _links:
        _links[reducer] = _Link(reducer, parameters)
    link, scale = _links[reducer], float(scale)
    for source in sources:
        source.on_device = _devices.is_gpu(link.device)
    backward = link.guess.judge(sources, parameters, gradients, scale) if applies else None
    local = [
        None if gradient is None else _Tensor(_tensor_of(gradient).to(parameter))
        for gradient, parameter in zip(gradients, parameters)
    ]
    with _devices.on_device(link.device):
        results = reducer.reduce(
            sources,
            local,
            scale,
            applies=applies,
            is_graph=False,
            stage=link.stage,
            backward=backward,
            may_overflow=_may_overflow(local),
            hash_of=lambda index: 0 if (own := local[index]) is None else digest_of(own.tensor),
        )
    if reducer.check:
        reducer.check([digest_of_replica(_tensor_of(value)) for value in values])
    if results is None:
        return False, list(gradients)
    reduced = [None if r is None else _tensor_of(r).to(p) for r, p in zip(results, parameters)]
    _devices.keep_for_current_stream(
        one for one in reduced if one is not None and _devices.is_gpu(one.device)
    )
    return True, reduced


def when(condition: Any, then: Callable[[], Any], otherwise: Callable[[], Any]) -> None:
    """Runs one of two functions for its effect."""
    (then if condition else otherwise)()
