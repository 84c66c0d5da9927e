"""Calls the host from TensorFlow. All private names of TensorFlow are here."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf  # type: ignore[import-not-found, import-untyped, unused-ignore]
from tensorflow.python.saved_model import (  # type: ignore[import-not-found, import-untyped, unused-ignore]
    save_context,
)

import tersum
from tersum._exchange.replicas import mixed

from .._host.calls import Array
from .._host.reducer import Reducer
from .._host.sources import Gradient, Source, Sparse, source_of
from ..common.exceptions import HorovodInternalError
from . import XLA_REFUSAL


def _eagerly(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls `function`, and raises its errors as those of Horovod's operators."""
    try:
        return function(*arguments)
    except HorovodInternalError as error:
        is_mismatch = isinstance(error.__cause__, tersum.Mismatch)
        kind = tf.errors.FailedPreconditionError if is_mismatch else tf.errors.UnknownError
        raise kind(None, None, str(error)) from error
    except ValueError as error:
        raise tf.errors.InvalidArgumentError(None, None, str(error)) from error


@functools.cache
def _order() -> Any:
    """Returns a variable that a graph writes before and after each call.

    TensorFlow keeps the writes to a variable in program order, even across nested functions. So
    all ranks make their calls in one order, and only one thread at a time blocks in a call.
    """
    with tf.init_scope(), tf.device("/CPU:0"):
        return tf.Variable(0.0, trainable=False, name="horovod_order")


def _write_order() -> list[Any]:
    """Returns the operations that the next call must follow. A SavedModel cannot hold them."""
    return [] if save_context.in_save_context() else [_order().assign(0.0, read_value=False)]


def on_host(
    function: Callable[..., Sequence[Array]], inputs: Sequence[Any], outputs: Sequence[Any]
) -> list[Any]:
    """Calls `function` with the inputs as arrays. `outputs` has a tf.TensorSpec for each result."""
    if tf.executing_eagerly():
        results = _eagerly(function, *(np.asarray(tensor) for tensor in inputs))
        return [tf.convert_to_tensor(result) for result in results]
    if not tf.compat.v1.executing_eagerly_outside_functions():
        raise NotImplementedError(
            "Tersum does not support TensorFlow 1's graphs and sessions: make Horovod's calls "
            "eagerly or in a tf.function"
        )
    if tf.__internal__.get_enclosing_xla_context() is not None:
        raise ValueError(XLA_REFUSAL)

    def call(*arrays: Any) -> list[Array]:
        return list(function(*map(np.asarray, arrays)))  # Scalars arrive as NumPy's scalars.

    with tf.device("/CPU:0"):
        with tf.control_dependencies(_write_order()):
            results = tf.numpy_function(call, list(inputs), [spec.dtype for spec in outputs])
        results = tf.nest.flatten(results)
        with tf.control_dependencies(results):
            _write_order()
    for result, spec in zip(results, outputs):
        result.set_shape(spec.shape)
    return list(results)


def same_spec(tensor: Any) -> Any:
    """Returns the tf.TensorSpec of a result that is like `tensor`."""
    return tf.TensorSpec(tensor.shape, tensor.dtype)


def rows_spec(tensor: Any) -> Any:
    """Returns the tf.TensorSpec of a result that is like `tensor`, with any number of rows."""
    shape = None if tensor.shape.rank is None else [None, *tensor.shape[1:]]
    return tf.TensorSpec(shape, tensor.dtype)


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


def _check_replicas(reducer: Reducer, values: Sequence[Any]) -> None:
    """Passes the digests of the variables to `reducer.check`."""

    def check(*digests: Array) -> list[Array]:
        assert reducer.check is not None
        reducer.check([int(digest) for digest in digests])
        return [np.array(True)]

    tensors = [tf.stop_gradient(tf.convert_to_tensor(value)) for value in values]
    digests = [_digester(tensor.dtype)(tensor) for tensor in tensors]
    on_host(check, digests, [tf.TensorSpec([], tf.bool)])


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

    def run(loss_scale: Array, *arrays: Array) -> tuple[bool, list[Gradient]]:
        local = _regrouped(arrays, layout)
        reduced = reducer.reduce(
            sources, local, float(loss_scale), applies=applies, is_graph=is_graph
        )
        return reduced is not None, local if reduced is None else reduced

    def run_in_graph(*arrays: Array) -> list[Array]:
        is_due, reduced = run(*arrays)
        flags = np.array(is_due), np.array(reducer.check is not None)
        return [*flags, *(part for gradient in reduced for part in _parts(gradient))]

    checked = [value if source.is_variable else 0.0 for source, value in zip(sources, values)]
    inputs = [tf.cast(scale, tf.float32), *parts]
    if is_graph:
        outputs = [tf.TensorSpec([], tf.bool)] * 2
        for gradient in prepared:
            spec_of = rows_spec if isinstance(gradient, Sparse) else same_spec
            outputs += map(spec_of, _parts(gradient))
        is_due, must_check, *tensors = on_host(run_in_graph, inputs, outputs)
        when(must_check, lambda: _check_replicas(reducer, checked), lambda: None)
        results = _regrouped(tensors, prepared)
    else:
        is_due, results = _eagerly(run, *map(np.asarray, inputs))
        if reducer.check:
            _check_replicas(reducer, checked)
    return is_due, list(map(_as_tensor, results, gradients, sources))


def when(condition: Any, then: Callable[[], Any], otherwise: Callable[[], Any]) -> None:
    """Runs one of two functions for its effect."""

    def branch(function: Callable[[], Any]) -> Any:
        function()
        return tf.constant(True)

    tf.cond(condition, lambda: branch(then), lambda: branch(otherwise))


to_tensor = tf.convert_to_tensor
