"""Defines Horovod's collectives for TensorFlow, with their gradients.

They work eagerly and in a tf.function. Each one blocks, so all ranks make them in the same order.
The arguments device_dense, device_sparse and ignore_name_scope have no effect.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from .. import _job
from .._basics import Average, Sum, operator_of
from .._bridges import without_autograph
from .._bridges.tensorflow import on_host, rows_spec, same_spec, tf
from .._host import calls
from .._host.options import Compression
from ..common.process_sets import global_process_set

Tensors = list[Any]


def differentiable(
    tensors: Sequence[Any], forward: Callable[[Tensors], tuple[Tensors, Callable[[Tensors], Any]]]
) -> Tensors:
    """Returns the results of `forward`, which also returns the function for their gradients."""

    def call(*inputs: Any) -> tuple[Tensors, Any]:
        results, backward = forward(list(inputs))
        return results, lambda *upstream: backward(list(map(tf.convert_to_tensor, upstream)))

    if not len(tensors):
        return []
    return list(tf.nest.flatten(tf.custom_gradient(call)(*map(tf.convert_to_tensor, tensors))))


def _compressed(
    compression: Any, tensors: Tensors, reduce: Callable[[Tensors], Tensors]
) -> Tensors:
    pairs = [compression.compress(tf.convert_to_tensor(tensor)) for tensor in tensors]
    results = reduce([tensor for tensor, _ in pairs])
    return [compression.decompress(result, context) for result, (_, context) in zip(results, pairs)]


def _allreduce(
    tensors: Tensors, op: int, scales: tuple[float, float], process_set: Any, name: str | None
) -> Tensors:
    def run(*arrays: calls.Array) -> list[calls.Array]:
        return calls.allreduce(arrays, op, process_set, name, scales=scales)

    def forward(inputs: Tensors) -> tuple[Tensors, Any]:
        results = on_host(run, inputs, list(map(same_spec, inputs)))
        return results, lambda upstream: _allreduce(upstream, op, scales, process_set, None)

    return differentiable(tensors, forward)


@without_autograph
def grouped_allreduce(
    tensors: Sequence[Any],
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: Any = global_process_set,
    ignore_name_scope: bool = False,
    name: str | None = None,
) -> Tensors:
    """Does allreduce() for several tensors at once."""
    reduction, scales = operator_of(op, average), (prescale_factor, postscale_factor)
    results, size = list(tensors), process_set.size()
    sparse = [i for i, tensor in enumerate(results) if isinstance(tensor, tf.IndexedSlices)]
    dense = [i for i, tensor in enumerate(results) if not isinstance(tensor, tf.IndexedSlices)]
    if sparse and (reduction not in (Average, Sum) or scales != (1, 1)):
        raise NotImplementedError(
            "tf.IndexedSlices can only be summed or averaged, without factors: make them dense "
            "with tf.convert_to_tensor()"
        )
    parts = [part for i in sparse for part in (results[i].values, results[i].indices)]
    gathered = grouped_allgather(parts, name, process_set=process_set)
    for index, values, indices in zip(sparse, gathered[::2], gathered[1::2]):
        if reduction == Average:
            values = values / tf.cast(size, values.dtype)
        results[index] = tf.IndexedSlices(values, indices, results[index].dense_shape)
    reduced = _compressed(
        compression,
        [results[index] for index in dense],
        lambda inputs: _allreduce(inputs, reduction, scales, process_set, name),
    )
    for index, result in zip(dense, reduced):
        results[index] = result
    return results


@without_autograph
def allreduce(
    tensor: Any,
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
    process_set: Any = global_process_set,
    ignore_name_scope: bool = False,
) -> Any:
    """Returns the tensors of all ranks, combined. By default that is their average.

    The result for tf.IndexedSlices has the rows of all ranks.
    """
    options = compression, operator_of(op, average), prescale_factor, postscale_factor, process_set
    return grouped_allreduce([tensor], None, "", "", *options, name=name)[0]


@without_autograph
def grouped_allgather(
    tensors: Sequence[Any],
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = global_process_set,
) -> Tensors:
    """Does allgather() for several tensors at once."""

    def run(*arrays: calls.Array) -> list[calls.Array]:
        results, own = calls.allgather(arrays, process_set, name), process_set.rank()
        bounds = [(sum(rows[:own]), sum(rows[: own + 1])) for _, rows in results]
        return [np.array(bounds, np.int64), *(result for result, _ in results)]

    def forward(inputs: Tensors) -> tuple[Tensors, Any]:
        specs = [tf.TensorSpec([len(inputs), 2], tf.int64), *map(rows_spec, inputs)]
        bounds, *results = on_host(run, inputs, specs)

        def backward(upstream: Tensors) -> Tensors:
            averages = _allreduce(upstream, Average, (1, 1), process_set, None)
            return [
                tf.reshape(average[bounds[i, 0] : bounds[i, 1]], tf.shape(inputs[i]))
                for i, average in enumerate(averages)
            ]

        return results, backward

    return differentiable(tensors, forward)


@without_autograph
def allgather(
    tensor: Any,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = global_process_set,
) -> Any:
    """Returns the tensors of all ranks, concatenated along the first dimension, which may vary."""
    return grouped_allgather([tensor], name, process_set=process_set)[0]


def _broadcast(tensors: Tensors, root_rank: int, name: str | None, process_set: Any) -> Tensors:
    def run(*arrays: calls.Array) -> list[calls.Array]:
        return calls.broadcast(arrays, root_rank, process_set, name)

    return on_host(run, tensors, list(map(same_spec, tensors))) if tensors else []


@without_autograph
def broadcast(
    tensor: Any,
    root_rank: int,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = global_process_set,
) -> Any:
    """Returns the tensor of `root_rank`, which is a rank of the whole job."""

    def backward(upstream: Tensors) -> Any:
        (average,) = _allreduce(upstream, Average, (1, 1), process_set, None)
        return average if _job.rank() == root_rank else average * 0

    def forward(inputs: Tensors) -> tuple[Tensors, Any]:
        return _broadcast(inputs, root_rank, name, process_set), backward

    return differentiable([tensor], forward)[0]


@without_autograph
def broadcast_(
    variables: Sequence[Any],
    root_rank: int,
    name: str | None = None,
    process_set: Any = global_process_set,
) -> Tensors:
    """Gives the variables the values that they have on `root_rank`, and returns these values."""
    variables = list(variables)
    values = _broadcast(list(map(tf.convert_to_tensor, variables)), root_rank, name, process_set)
    for variable, value in zip(variables, values):
        variable.assign(value)
    return values


@without_autograph
def broadcast_variables(
    variables: Sequence[Any],
    root_rank: int,
    process_set: Any = global_process_set,
    inplace: bool = False,
) -> None:
    """Gives the variables the values that they have on `root_rank`. `inplace` has no effect."""
    broadcast_(variables, root_rank, process_set=process_set)


@without_autograph
def alltoall(
    tensor: Any,
    splits: Any = None,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = global_process_set,
) -> Any:
    """Sends splits[r] rows to rank r, and returns the rows that came, and how many from each rank.

    Without `splits` all ranks get the same number, and it returns only the rows.
    """
    counts = tf.cast([] if splits is None else splits, tf.int64)
    received = []

    def run(array: calls.Array, sent: calls.Array) -> list[calls.Array]:
        result, rows = calls.alltoall(array, sent.tolist(), process_set, name)
        return [result, np.array(rows, np.int32)]

    def forward(inputs: Tensors) -> tuple[Tensors, Any]:
        specs = [rows_spec(inputs[0]), tf.TensorSpec([process_set.size()], tf.int32)]
        result, rows = on_host(run, [inputs[0], counts], specs)
        received.append(rows)
        return [result], lambda upstream: alltoall(upstream[0], rows, process_set=process_set)[0]

    (result,) = differentiable([tensor], forward)
    return result if splits is None else (result, received[0])


def _reducescatter(
    tensors: Tensors, op: int, scales: tuple[float, float], process_set: Any, name: str | None
) -> Tensors:
    def run(*arrays: calls.Array) -> list[calls.Array]:
        return calls.reducescatter(arrays, op, process_set, name, scales=scales)

    def backward(upstream: Tensors) -> Tensors:
        factor = scales[0] * scales[1] * (process_set.size() if op == Sum else 1)
        return grouped_allgather([part * factor for part in upstream], process_set=process_set)

    def forward(inputs: Tensors) -> tuple[Tensors, Any]:
        return on_host(run, inputs, list(map(rows_spec, inputs))), backward

    return differentiable(tensors, forward)


@without_autograph
def grouped_reducescatter(
    tensors: Sequence[Any],
    device_dense: str = "",
    compression: Any = Compression.none,
    op: int = Average,
    process_set: Any = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
) -> Tensors:
    """Does reducescatter() for several tensors at once."""
    options = op, (prescale_factor, postscale_factor), process_set, name
    return _compressed(compression, list(tensors), lambda inputs: _reducescatter(inputs, *options))


@without_autograph
def reducescatter(
    tensor: Any,
    device_dense: str = "",
    compression: Any = Compression.none,
    op: int = Average,
    name: str | None = None,
    process_set: Any = global_process_set,
    ignore_name_scope: bool = False,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Any:
    """Combines the tensors of all ranks, and returns this rank's share of the rows."""
    options = compression, op, process_set, prescale_factor, postscale_factor, name
    return grouped_reducescatter([tensor], "", *options)[0]


@without_autograph
def join() -> Any:
    """Blocks until all ranks are out of data, and returns the rank that was last.

    Meanwhile the others' all-reduces and steps go on, and this rank counts as zeros.
    """
    spec = tf.TensorSpec([], tf.int32)
    return on_host(lambda: [np.array(calls.join(), np.int32)], [], [spec])[0]


def size_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Returns the number of ranks of a process set, as a tensor."""
    known = _job.job().sets.get(process_set_id)
    if known is None:
        raise ValueError(f"there is no process set {process_set_id}")
    return tf.constant(len(known.ranks), name=name)


def process_set_included_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Returns a tensor: 1 if this rank is in the set, 0 if not, -1 before init(), -2 without it."""
    if not _job.is_initialized():
        return tf.constant(-1, name=name)
    known = _job.job().sets.get(process_set_id)
    return tf.constant(-2 if known is None else int(_job.rank() in known.ranks), name=name)


def local_size_op(name: str | None = None) -> Any:
    """Returns local_size() as a tensor."""
    return tf.constant(_job.local_size(), name=name)


def rank_op(name: str | None = None) -> Any:
    """Returns rank() as a tensor."""
    return tf.constant(_job.rank(), name=name)


def local_rank_op(name: str | None = None) -> Any:
    """Returns local_rank() as a tensor."""
    return tf.constant(_job.local_rank(), name=name)
