"""Hands the gradients of Keras on JAX to a Reducer, where they lie and when they exist."""

from __future__ import annotations

import dataclasses
import itertools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ..._arrays import Array as Memory
from ..._xla.buffers import Buffer
from ..._xla.digests import pass_digests_if
from ..._xla.private import Arrays, HostCall, jax, wait_for_calls
from ..._xla.steps import StepCall
from .._host.calls import Array
from .._host.early import Backward, Site
from .._host.reducer import Reducer
from .._host.sources import Dense, Gradient, Resident, Source, source_of

_NAME = "DistributedOptimizer"
wait = wait_for_calls
to_tensor = np.asarray  # JAX must not be called from its own callback.
_passes = itertools.count()
# The memory in which a reducer's gradients leave early. It is kept, since a GPU allocates slowly.
_copies: weakref.WeakKeyDictionary[Reducer, dict[Source, _InBuffer]] = weakref.WeakKeyDictionary()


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
    jnp, reduction = jax.numpy, _Reduction(reducer, variables, gradients, applies)
    # These callbacks are written for GPU memory too, but tests/card/with_jax.py is yet to show it.
    call = StepCall(_NAME, reduction, takes_gpu_memory=False)
    given = [jnp.asarray(gradient) for gradient in gradients if gradient is not None]
    # It is not finite if any element is not, and faster than a test of each.
    total = sum((gradient.sum(dtype=np.float32) for gradient in given), jnp.float32(0))
    numbers = jnp.asarray(True), jnp.asarray(False), total
    (is_due, must_check, _), results = call([jnp.float32(scale)], numbers, given)
    arrays = [value.value if hasattr(value, "assign") else value for value in values]
    zero = pass_digests_if(must_check, arrays, HostCall(_NAME, _Check(reducer)))
    if zero is not None:  # XLA copies all weights unless their updates wait for the digests.
        results = [result * (zero + 1).astype(result.dtype) for result in results]
    rest = iter(results)
    return is_due, [None if gradient is None else next(rest) for gradient in gradients]


class _InBuffer(Resident):
    """A gradient in a buffer of XLA or of the library."""

    def __init__(self, buffer: Buffer) -> None:
        self.buffer, self.shape = buffer, buffer.shape

    def memory(self) -> tuple[Memory, int | None]:
        return self.buffer.array, self.buffer.stream

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return self.buffer.__array__(dtype, copy)

    def holding(self, gradient: Gradient) -> _InBuffer:
        """Returns itself, with the values of a dense gradient."""
        if not isinstance(gradient, _InBuffer):
            self.buffer.write(np.asarray(gradient))
        elif gradient is not self:
            self.buffer.write(gradient.buffer)
        return self


class _Reduction:
    """The callbacks. Equal ones share a compiled program, so eager steps compile only once."""

    def __init__(
        self, reducer: Reducer, variables: Sequence[Any], gradients: Sequence[Any], applies: bool
    ) -> None:
        self._reducer, self._site = reducer, Site(list(map(source_of, variables)), applies)
        self._places = tuple(index for index, one in enumerate(gradients) if one is not None)
        self._key = reducer, tuple(self._site.sources), self._places, applies
        self._backward = Backward(self._site, -1, 1.0)

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Reduction) and self._key == other._key

    def begin(self, first: Arrays, depths: Sequence[int], on_device: bool) -> None:
        self._backward = Backward(self._site, next(_passes), float(first[0]))
        for source in self._site.sources:
            source.on_device = on_device

    def offer(self, index: int, gradient: Buffer) -> None:
        def stage(source: Source, values: Dense) -> Dense:
            copies = _copies.setdefault(self._reducer, {})
            if source not in copies:
                copies[source] = _InBuffer(Buffer.empty_like(gradient))
            return copies[source].holding(values)

        self._reducer.offer(self._backward, self._places[index], _InBuffer(gradient), stage)

    def finish(self, numbers: Arrays, gradients: Sequence[Buffer]) -> None:
        reducer, sources, (is_due, must_check, total) = self._reducer, self._site.sources, numbers
        lent = dict(zip(self._places, map(_InBuffer, gradients)))
        # What leaves only now is never sent again, so the exchange may overwrite XLA's buffer.
        targets = {sources[index]: lent[index] for index in reversed(self._places)}
        results = reducer.reduce(
            sources,
            [lent.get(index) for index in range(len(sources))],
            self._backward.scale,
            applies=self._site.applies,
            is_graph=True,
            stage=lambda source, values: targets[source].holding(values),
            backward=self._backward,
            may_overflow=not np.isfinite(total),
        )
        is_due[...], must_check[...] = results is not None, reducer.check is not None
        if results is not None:
            for index, target in lent.items():
                target.holding(results[index])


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
