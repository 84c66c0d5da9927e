"""Calls the host from Keras on JAX, through the ordered callback of tersum.jax."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ..._xla.digests import pass_digests_if
from ..._xla.private import Arrays, HostCall, jax, wait_for_calls
from .._host.reducer import Reducer
from .._host.sources import source_of

_NAME = "DistributedOptimizer"
wait = wait_for_calls
to_tensor = np.asarray  # JAX must not be called from its own callback.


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
    call = _Reduction(reducer, variables, gradients, applies)
    inputs = [True, False, jax.numpy.float32(scale), *(g for g in gradients if g is not None)]
    is_due, must_check, _, *results = HostCall(_NAME, call)([*map(jax.numpy.asarray, inputs)])
    arrays = [value.value if hasattr(value, "assign") else value for value in values]
    pass_digests_if(must_check, arrays, HostCall(_NAME, _Check(reducer)))
    rest = iter(results)
    return is_due, [None if gradient is None else next(rest) for gradient in gradients]


class _Reduction:
    """The callback. Equal ones share a compiled program, so eager steps compile only once."""

    def __init__(
        self, reducer: Reducer, variables: Sequence[Any], gradients: Sequence[Any], applies: bool
    ) -> None:
        has_gradient = tuple(gradient is not None for gradient in gradients)
        self._key = reducer, tuple(map(source_of, variables)), has_gradient, applies

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Reduction) and self._key == other._key

    def __call__(self, _: Arrays, arrays: Arrays) -> None:
        reducer, sources, has_gradient, applies = self._key
        is_due, must_check, scale, *buffers = arrays
        rest = iter(buffers)
        local = [next(rest) if is_there else None for is_there in has_gradient]
        results = reducer.reduce(sources, local, float(scale), applies=applies, is_graph=True)
        is_due[...], must_check[...] = results is not None, reducer.check is not None
        for buffer, result in zip(local, results or ()):
            if buffer is not None:
                buffer[...] = result


@dataclasses.dataclass(frozen=True)
class _Check:
    """The callback that gets the digests of the variables."""

    reducer: Reducer

    def __call__(self, _: Arrays, arrays: Arrays) -> None:
        assert self.reducer.check is not None
        self.reducer.check(arrays[0].tolist())


def when(condition: Any, then: Callable[[], Any], otherwise: Callable[[], Any]) -> None:
    """Runs one of two functions for its effect, which JAX allows only outside `jit`."""
    (then if condition else otherwise)()
