"""Hands the gradients of TensorFlow to a Reducer, eagerly or from a graph."""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf  # type: ignore[import-not-found, import-untyped, unused-ignore]

from tersum._exchange.replicas import mixed

from .._host.calls import Array
from .._host.reducer import Reducer
from .._host.sources import Gradient, Source, Sparse, source_of
from .._operator import graphs, host
from .._operator.collectives import rows_spec, same_spec
from ..common.exceptions import HorovodInternalError


def _eagerly(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls `function`, and raises its errors as a node of a graph would."""
    try:
        return function(*arguments)
    except (HorovodInternalError, ValueError) as error:
        raise host.error_of(error) from error


def _parts(gradient: Any) -> list[Any]:
    """Returns the tensors or arrays that a gradient consists of."""
    if isinstance(gradient, (tf.IndexedSlices, Sparse)):
        return [gradient.values, gradient.indices]
    return [] if gradient is None else [gradient]


def _regrouped(parts: Sequence[Any], like: Sequence[Any]) -> list[Any]:
    """Undoes _parts() for a list of gradients. Sparse ones become Sparse."""
    rest = iter(parts)
    groups = [[next(rest) for _ in _parts(gradient)] for gradient in like]
    return [Sparse(*group) if len(group) == 2 else next(iter(group), None) for group in groups]


def _as_tensor(result: Any, gradient: Any, source: Source) -> Any:
    """Converts the result for `gradient`, which may have been of another kind or None."""
    if not isinstance(result, Sparse):
        return None if result is None else tf.convert_to_tensor(result)
    values, indices = map(tf.convert_to_tensor, result)
    if isinstance(gradient, tf.IndexedSlices):
        indices = tf.cast(indices, gradient.indices.dtype)
        return tf.IndexedSlices(values, indices, gradient.dense_shape)
    return tf.IndexedSlices(values, tf.cast(indices, tf.int32), tf.constant(source.shape))


def _prepared(gradient: Any, sparse_as_dense: bool) -> Any:
    """Returns a gradient as None, a tensor, or IndexedSlices with indices of 64 bits."""
    if isinstance(gradient, tf.IndexedSlices) and not sparse_as_dense:
        return Sparse(gradient.values, tf.cast(gradient.indices, tf.int64))
    return None if gradient is None else tf.convert_to_tensor(gradient)


@functools.cache
def _digester(dtype: Any) -> Any:
    """Returns the function for a digest. It is one op, so the steps that skip it pay little."""

    def digest(tensor: Any) -> Any:
        flat = tf.cast(tf.reshape(tensor, [-1]), tf.float32)
        words = tf.bitcast(tf.where(tf.math.is_nan(flat), np.inf, flat), tf.int32)
        positions = tf.range(tf.size(flat, tf.int64))  # GPUs lack most kernels for 32 bits.
        return tf.reduce_sum(mixed(tf.cast(words, tf.int64), positions, tf.bitwise.right_shift))

    signature = [tf.TensorSpec(None, dtype)]
    return tf.function(
        digest, signature, autograph=False, experimental_attributes={"_noinline": True}
    )


def _digests(values: Sequence[Any]) -> list[Any]:
    tensors = [tf.stop_gradient(tf.convert_to_tensor(value)) for value in values]
    return [_digester(tensor.dtype)(tensor) for tensor in tensors]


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
    if tf.distribute.get_strategy().num_replicas_in_sync > 1:
        raise ValueError("Horovod cannot run under a tf.distribute strategy: use one of the two")
    sources = [source_of(v) if hasattr(v, "assign") else Source(v, False) for v in variables]
    prepared = [_prepared(gradient, reducer.options.sparse_as_dense) for gradient in gradients]
    parts = [part for gradient in prepared for part in _parts(gradient)]
    is_graph = not tf.executing_eagerly()
    layout = _regrouped([0] * len(parts), prepared)  # The callback must not keep the graph alive.
    members = reducer.options.process_set.process_set_id
    # Another node may use the reducer between this one and its check.
    checks: collections.deque[Callable[[Sequence[int]], None]] = collections.deque()

    def run(loss_scale: Array, *arrays: Array) -> tuple[bool, list[Gradient]]:
        local = _regrouped(arrays, layout)
        reduced = reducer.reduce(
            sources, local, float(loss_scale), applies=applies, is_graph=is_graph
        )
        return reduced is not None, local if reduced is None else reduced

    def run_in_graph(*arrays: Array) -> list[Array]:
        is_due, reduced = run(*arrays)
        checks.extend([reducer.check] if reducer.check else [])
        flags = np.array(is_due), np.array(reducer.check is not None)
        return [*flags, *(part for gradient in reduced for part in _parts(gradient))]

    def check(*digests: Array) -> list[Array]:
        checks.popleft()(list(map(int, digests)))
        return [np.array(True)]

    def check_in_graph() -> Any:
        turn, spec = graphs.Key(members, "check of replicas"), tf.TensorSpec([], tf.bool)
        return host.on_host(check, _digests(checked), [spec], members, turn)[0]

    checked = [value if source.is_variable else 0.0 for source, value in zip(sources, values)]
    inputs = [tf.cast(scale, tf.float32), *parts]
    if is_graph:
        outputs = [tf.TensorSpec([], tf.bool)] * 2
        for gradient in prepared:
            spec_of = rows_spec if isinstance(gradient, Sparse) else same_spec
            outputs += map(spec_of, _parts(gradient))
        turn = None if reducer.is_alone() else graphs.Key(members, "gradients", is_turn=True)
        is_due, must_check, *tensors = host.on_host(run_in_graph, inputs, outputs, members, turn)
        is_checked = tf.cond(must_check, check_in_graph, lambda: tf.constant(True))
        with tf.control_dependencies([is_checked]):  # A session runs only what is needed.
            is_due, *tensors = map(tf.identity, [is_due, *tensors])
        results = _regrouped(tensors, prepared)
    else:
        is_due, results = _eagerly(run, *map(np.asarray, inputs))
        if reducer.check:
            _eagerly(reducer.check, list(map(int, _digests(checked))))
    return is_due, list(map(_as_tensor, results, gradients, sources))


def when(condition: Any, then: Callable[[], Any], otherwise: Callable[[], Any]) -> None:
    """Runs one of two functions for its effect."""

    def branch(function: Callable[[], Any]) -> Any:
        function()
        return tf.constant(True)

    tf.cond(condition, lambda: branch(then), lambda: branch(otherwise))


to_tensor = tf.convert_to_tensor
