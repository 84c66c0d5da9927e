"""Defines Horovod's collectives for TensorFlow, with their gradients.

They work eagerly and in graphs. In a graph they are asynchronous, and meet by their names.
The arguments device_dense, device_sparse and ignore_name_scope have no effect.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tersum import _library

from .. import _elastic, _environment, _job
from .._basics import OPERATORS, Adasum, Average, Sum, operator_of
from .._bridges import without_autograph
from .._bridges.tensorflow import tf
from .._common import *  # noqa: F403 (libraries import rank() and the like from here)
from .._compression import Compression
from .._host.replicas import note_broadcast
from .._host.sources import source_of
from .._operator import collectives, graphs, host
from .._operator.collectives import Call
from ..common.process_sets import global_process_set
from ..common.util import num_rank_is_power_2
from ..keras._backend import variables_among

Tensors = list[Any]
check_num_rank_power_of_2 = num_rank_is_power_2
handle_average_backwards_compatibility = operator_of


def _refusal(message: str) -> Any:
    return tf.errors.InvalidArgumentError(None, None, message)


def _id_of(process_set: Any) -> int:
    if process_set.process_set_id is None:
        raise _refusal(
            f"{process_set} is not registered: pass it to hvd.init() or hvd.add_process_set()"
        )
    return int(process_set.process_set_id)


def _has_sessions() -> bool:
    """Returns whether a node runs only if a session is asked for something that needs it."""
    return not tf.executing_eagerly() and not tf.inside_function()


def _run(call: Call, tensors: Sequence[Any], name: str | None) -> Tensors:
    return collectives.run(call, tensors, name).results if len(tensors) else []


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


def reduce_dense(
    tensors: Tensors,
    op: int,
    process_set: Any,
    scales: tuple[float, float] = (1.0, 1.0),
    name: str | None = None,
    compressor: str = "none",
) -> Tensors:
    """All-reduces dense tensors. With compressor="", TERSUM_SUM_COMPRESSOR decides."""
    if op == Adasum:
        return _run(Call("adasum", _id_of(process_set), scales=scales), tensors, name)
    if op not in OPERATORS:
        raise _refusal(f"unknown op {op}: use hvd.Average, Sum, Adasum, Min, Max or Product")
    reduction = _library.OPERATORS[OPERATORS[op]]
    call = Call("all_reduce", _id_of(process_set), reduction, scales, compressor=compressor)
    return _run(call, tensors, name)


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
    results = list(tensors)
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
            values = values / tf.cast(size_op(_id_of(process_set)), values.dtype)
        results[index] = tf.IndexedSlices(values, indices, results[index].dense_shape)
    reduced = _compressed(
        compression,
        [results[index] for index in dense],
        lambda inputs: reduce_dense(inputs, reduction, process_set, scales, name, ""),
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
    return _run(Call("all_gather", _id_of(process_set)), tensors, name)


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
    return _run(Call("broadcast", _id_of(process_set), int(root_rank)), tensors, name)


@without_autograph
def broadcast(
    tensor: Any,
    root_rank: int,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = global_process_set,
) -> Any:
    """Returns the tensor of `root_rank`, which is a rank of the whole job."""
    return _broadcast([tensor], root_rank, name, process_set)[0]


@without_autograph
def broadcast_(
    variables: Sequence[Any],
    root_rank: int,
    name: str | None = None,
    process_set: Any = global_process_set,
) -> Tensors:
    """Gives the variables the values that they have on `root_rank`, and returns these values."""
    variables = variables_among(variables)
    values = _broadcast(variables, root_rank, name, process_set)
    note_broadcast(map(source_of, variables), process_set)
    assigned = [variable.assign(value) for variable, value in zip(variables, values)]
    if not _has_sessions():
        return values
    with tf.control_dependencies(assigned):
        return [tf.identity(value) for value in values]


@without_autograph
def broadcast_variables(
    variables: Sequence[Any],
    root_rank: int,
    process_set: Any = global_process_set,
    inplace: bool = False,
) -> Any:
    """Gives the variables the values that they have on `root_rank`. `inplace` has no effect.

    In a graph it returns the operation that does so.
    """
    values = broadcast_(variables, root_rank, process_set=process_set)
    return None if tf.executing_eagerly() else tf.group(values)


def broadcast_global_variables(root_rank: int) -> Any:
    """Returns an operation that broadcasts all global variables of TensorFlow 1's graph."""
    if tf.executing_eagerly():
        raise RuntimeError(
            "hvd.broadcast_global_variables() does not support eager execution, which has no "
            "global variables: use hvd.broadcast_variables()"
        )
    return broadcast_variables(tf.compat.v1.global_variables(), root_rank)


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
    call = Call("all_to_all", _id_of(process_set), splits=() if splits is None else splits)
    _, rows, (result,) = collectives.run(call, [tensor], name)
    return result if splits is None else (result, tf.cast(rows[0], tf.int32))


def _scattered(
    tensors: Tensors, op: int, scales: tuple[float, float], process_set: Any, name: str | None
) -> Tensors:
    if op not in (Average, Sum):
        raise _refusal("reducescatter takes op=hvd.Average or op=hvd.Sum")
    reduction = _library.OPERATORS[OPERATORS[op]]
    call = Call("reduce_scatter", _id_of(process_set), reduction, scales, compressor="")
    return _run(call, tensors, name)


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
    return _compressed(compression, list(tensors), lambda inputs: _scattered(inputs, *options))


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
def _grouped_allreduce(
    tensors: Sequence[Any],
    name: str | None = None,
    op: int = Sum,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    ignore_name_scope: bool = False,
    process_set: Any = global_process_set,
) -> Tensors:
    """Is Horovod's inner call, which libraries use like the next three. They sum by default."""
    return reduce_dense(
        list(tensors), op, process_set, (prescale_factor, postscale_factor), name, ""
    )


@without_autograph
def _allreduce(tensor: Any, *arguments: Any, **options: Any) -> Any:
    return _grouped_allreduce([tensor], *arguments, **options)[0]


@without_autograph
def _grouped_reducescatter(
    tensors: Sequence[Any],
    name: str | None = None,
    op: int = Sum,
    ignore_name_scope: bool = False,
    process_set: Any = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Tensors:
    return _scattered(list(tensors), op, (prescale_factor, postscale_factor), process_set, name)


@without_autograph
def _reducescatter(tensor: Any, *arguments: Any, **options: Any) -> Any:
    return _grouped_reducescatter([tensor], *arguments, **options)[0]


def _among_several(call: Callable[..., Any]) -> Callable[..., Any]:
    """Returns `call` as one that leaves its input alone on a rank that has no peers for it."""

    def conditional(tensors: Any, *arguments: Any, **options: Any) -> Any:
        process_set = options.get("process_set", global_process_set)
        has_peers = process_set.included() and process_set.size() > 1
        return call(tensors, *arguments, **options) if has_peers else tensors

    return without_autograph(conditional)


_allreduce_cond = _among_several(allreduce)
_grouped_allreduce_cond = _among_several(grouped_allreduce)


@without_autograph
def join() -> Any:
    """Blocks until all ranks are out of data, and returns the rank that was last.

    Meanwhile the others' all-reduces and steps go on, and this rank counts as zeros.
    """
    call = Call("join", 0, int(_environment.job_goes_on_without_joined()))
    return tf.cast(collectives.run(call, [], "").ticket[2], tf.int32)


def _fact(ask: Callable[[], int], name: str | None) -> Any:
    """Returns a tensor. A graph asks in each run if there is no job yet, or if it may change."""
    is_fixed = _job.is_initialized() and not _elastic.is_elastic()
    if is_fixed or tf.executing_eagerly() or graphs.is_compiled() or graphs.is_saving():
        return tf.constant(ask(), name=name)
    (result,) = host.on_host(lambda: [np.array(ask())], [], [tf.TensorSpec([], tf.int32)])
    return tf.identity(result, name)


@without_autograph
def size_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Returns the number of ranks of a process set, as a tensor."""

    def ask() -> int:
        known = _job.job().sets.get(process_set_id)
        if known is None:
            raise ValueError(f"there is no process set {process_set_id}")
        return len(known.ranks)

    return _fact(ask, name)


@without_autograph
def process_set_included_op(process_set_id: int = 0, name: str | None = None) -> Any:
    """Returns a tensor: 1 if this rank is in the set, 0 if not, -1 before init(), -2 without it."""

    def ask() -> int:
        if not _job.is_initialized():
            return -1
        known = _job.job().sets.get(process_set_id)
        return -2 if known is None else int(_job.rank() in known.ranks)

    return _fact(ask, name)


@without_autograph
def local_size_op(name: str | None = None) -> Any:
    """Returns local_size() as a tensor."""
    return _fact(_job.local_size, name)


@without_autograph
def rank_op(name: str | None = None) -> Any:
    """Returns rank() as a tensor."""
    return _fact(_job.rank, name)


@without_autograph
def local_rank_op(name: str | None = None) -> Any:
    """Returns local_rank() as a tensor."""
    return _fact(_job.local_rank, name)
