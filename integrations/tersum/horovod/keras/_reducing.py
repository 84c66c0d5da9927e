"""Leads gradients through Horovod's methods _allreduce() and _allreduce_grads().

Libraries call them, and replace them on an optimizer or tape to see its gradients first. So every
backward pass goes through both. What their arguments cannot hold waits beside them, in a _Pass.
"""

from __future__ import annotations

import dataclasses
import importlib
import threading
from collections.abc import Callable, Sequence
from typing import Any

from .._bridges import without_autograph
from .._host.plan import plan_of_tapes
from .._host.reducer import Reducer
from .._host.sources import known_source

_thread = threading.local()


@dataclasses.dataclass
class _Pass:
    """A backward pass on its way to a bridge."""

    reducer: Reducer
    variables: Sequence[Any]
    scale: Any = 1.0
    applies: bool = False
    values: dict[int, Any] = dataclasses.field(default_factory=dict)  # by the id of the variable
    is_due: Any = None  # the bridge's answer


def _pass_of(reducer: Reducer) -> _Pass | None:
    """Returns the pass that this thread is sending, or None if the program itself has called."""
    current: _Pass | None = getattr(_thread, "current", None)
    return current if current and current.reducer is reducer else None


def reduce_pass(
    reducer: Reducer,
    send: Callable[[list[Any], list[Any]], Sequence[Any]],
    variables: Sequence[Any],
    gradients: Sequence[Any],
    scale: Any,
    applies: bool,
    values: Sequence[Any] = (),
) -> tuple[Any, list[Any]]:
    """Returns whether the step has had all its backward passes, and the reduced gradients.

    send: one of the two methods, or what a library has put in its place.
    values: the tensors that stand for the variables in a stateless call.
    """
    if len(gradients) != len(variables):
        raise ValueError(f"there are {len(gradients)} gradients for {len(variables)} variables")
    if not variables:
        return True, []
    current = _Pass(reducer, variables, scale, applies, dict(zip(map(id, variables), values)))
    outer, _thread.current = getattr(_thread, "current", None), current
    try:
        reduced = list(send(list(gradients), list(variables)))
    finally:
        _thread.current = outer
    if reducer.options.passes == 1:
        return True, reduced
    if current.is_due is None:
        raise ValueError(
            "with backward_passes_per_step, what replaces _allreduce() or _allreduce_grads() must "
            "call the original method, which sums the passes"
        )
    return current.is_due, reduced


def scaled(gradients: Sequence[Any], factor: Any) -> list[Any]:
    """Returns gradients of TensorFlow, multiplied by `factor`."""
    tf = importlib.import_module("tensorflow")

    def product(gradient: Any) -> Any:
        if isinstance(gradient, tf.IndexedSlices):
            values = product(gradient.values)
            return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
        tensor = tf.convert_to_tensor(gradient)
        return tensor * tf.cast(factor, tensor.dtype)

    return [None if gradient is None else product(gradient) for gradient in gradients]


class Reducing:
    """A base class of distributed optimizers and tapes."""

    def _horovod_reducer(self) -> Reducer:
        raise NotImplementedError

    def _horovod_bridge(self) -> Any:
        raise NotImplementedError

    @without_autograph
    def _allreduce(self, grads: Sequence[Any], vars: Sequence[Any] | None = None) -> list[Any]:
        """Returns reduced gradients, unless a step has several passes, which are summed later."""
        reducer = self._horovod_reducer()
        if reducer.options.passes > 1 and not _pass_of(reducer):
            return list(grads)
        return list(self._allreduce_grads(grads, vars))

    @without_autograph
    def _allreduce_grads(
        self,
        grads: Sequence[Any],
        vars: Sequence[Any] | None = None,
        use_generic_names: bool = False,
    ) -> list[Any]:
        """Returns reduced gradients. Without their variables, Tersum's compressors do not apply."""
        reducer, bridge, results = self._horovod_reducer(), self._horovod_bridge(), list(grads)
        current = _pass_of(reducer)
        if current is None:
            if reducer.options.passes > 1:
                options = dataclasses.replace(reducer.options, passes=1)
                reducer = Reducer(options, bridge.to_tensor, plan_of_tapes(options))
            current = _Pass(reducer, results)
        sources = current.variables if vars is None else list(vars)
        places = [index for index, source in enumerate(sources) if source is not None]
        variables, gradients = ([part[i] for i in places] for part in (sources, results))
        is_alone = reducer.is_alone(map(known_source, variables))
        if not variables or (is_alone and reducer.options.passes == 1):
            return results
        values = [current.values.get(id(variable), variable) for variable in variables]
        current.is_due, reduced = bridge.reduce(
            reducer, variables, values, gradients, current.scale, current.applies
        )
        for index, gradient in zip(places, reduced):
            results[index] = gradient
        return results


class WithReducer(Reducing):
    """A base class of the tape and of the optimizer for sessions, which hold their Reducer."""

    def _reduce_with(self, reducer: Reducer) -> None:
        self._reducer = reducer
        self.process_set = reducer.options.process_set
        self.scale_local_gradients = reducer.options.scale_local_gradients

    def _horovod_reducer(self) -> Reducer:
        return self._reducer

    def _horovod_bridge(self) -> Any:
        return importlib.import_module("tersum.horovod._bridges.tensorflow")
