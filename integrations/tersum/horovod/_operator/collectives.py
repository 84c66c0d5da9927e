"""Makes named calls through the operator, eagerly or in a graph, and defines their gradients."""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf  # type: ignore[import-not-found, import-untyped, unused-ignore]

from tersum._library import NAMED_KINDS, OPERATORS
from tersum._sums import compressor_of_sums

from .. import _job
from .._host.calls import type_code
from . import graphs
from .native import operations

_KINDS = {**NAMED_KINDS, "join": -1}
_KIND_NAMES = {code: kind for kind, code in _KINDS.items()}
_KEEP_SHAPES = "all_reduce", "adasum", "broadcast"


class Call(NamedTuple):
    """What a call does with its tensors.

    option: the library's reduction, the root as a rank of the whole job, or whether all collectives
        go on during a join.
    compressor: "" for the program's own sums, with which TERSUM_SUM_COMPRESSOR decides.
    """

    kind: str
    process_set: int
    option: int = OPERATORS["sum"]
    scales: Any = (1.0, 1.0)
    splits: Any = ()
    compressor: str = "none"


class Outcome(NamedTuple):
    """The outputs of the operation, which collective.cpp describes."""

    ticket: Any
    rows: Any
    results: list[Any]


def same_spec(tensor: Any) -> Any:
    """Returns the tf.TensorSpec of a result that is like `tensor`."""
    return tf.TensorSpec(tensor.shape, tensor.dtype)


def rows_spec(tensor: Any) -> Any:
    """Returns the tf.TensorSpec of a result that is like `tensor`, with any number of rows."""
    shape = None if tensor.shape.rank is None else [None, *tensor.shape[1:]]
    return tf.TensorSpec(shape, tensor.dtype)


def _specs(call: Call, tensors: list[Any]) -> list[Any]:
    spec_of = same_spec if call.kind in _KEEP_SHAPES else rows_spec
    heads = [tf.TensorSpec(shape, tf.int64) for shape in ([3], [None, None])]
    return [*heads, *map(spec_of, tensors)]


def _add(
    call: Call,
    tensors: list[Any],
    name: str,
    suffix: str,
    origin: Any,
    eager_name: Sequence[Any] = (),
) -> Outcome:
    """Runs the operation, or adds it to the graph. collective.cpp describes the arguments."""
    is_graph = not tf.executing_eagerly()
    try:
        dtypes = [type_code(np.dtype(tensor.dtype.as_numpy_dtype).name) for tensor in tensors]
    except ValueError as error:
        raise tf.errors.InvalidArgumentError(None, None, str(error)) from error
    with tf.device("/CPU:0"):
        ticket, rows, results = operations.tersum_collective(
            origin,
            tf.convert_to_tensor(call.scales, tf.float64),
            tf.cast(call.splits, tf.int64),
            tensors,
            list(eager_name),
            call=name,
            suffix=suffix,
            kind=_KINDS[call.kind],
            option=call.option,
            process_set=call.process_set,
            per_iteration=int(is_graph and graphs.has_parallel_iterations()),
            per_caller=int(is_graph and not suffix and graphs.is_backward()),
            dtypes=dtypes,
            compressor=call.compressor or compressor_of_sums(),
        )
    if is_graph:
        for output, spec in zip([ticket, rows, *results], _specs(call, tensors)):
            output.set_shape(spec.shape)
        if call.kind != "join":
            graphs.run_independently(ticket.op)
    return Outcome(ticket, rows, list(results))


def _stand_in(call: Call, tensors: list[Any]) -> Outcome:
    ticket, rows, *results = graphs.stand_ins(_specs(call, tensors))
    return Outcome(ticket, rows, results)


def _plain(name: str) -> str:
    return re.sub(r"[\d_]", "", name).lower()


@functools.cache
def _automatic_names() -> set[str]:
    """Returns the names that TensorFlow's functions give their last nodes, other than the type."""
    modules = tf, tf.math, tf.nn, tf.linalg, tf.random, tf.raw_ops
    names = {_plain(name) for module in modules for name in dir(module)}
    return names | {"packed", "read"}


def _name_of(tensor: Any) -> str | None:
    """Returns the name that the program has given a tensor of the present graph, if any."""
    if getattr(tensor, "graph", None) is not tf.compat.v1.get_default_graph():
        return None
    name: str = tensor.op.name.rpartition("/")[2]
    is_argument = tensor.op.type == "Placeholder" and tensor.graph.building_function
    if is_argument or _plain(name) in _automatic_names() or len(tensor.op.outputs) > 1:
        return None
    return name


def run(call: Call, tensors: Sequence[Any], name: str | None) -> Outcome:
    """Makes a call, which meets those of the same name and number on the other ranks."""
    inputs = [tf.convert_to_tensor(tensor) for tensor in tensors]
    operation = call.kind.replace("_", "")
    if tf.executing_eagerly():
        # It ends before the next one begins, so all calls without a name can share one. Ranks
        # that make different calls then get an error at once.
        if name is None:
            return _add(call, inputs, "noname", "", 1)
        letters = np.frombuffer(f".{name}".encode(), np.uint8)
        return _add(call, inputs, operation, "", 1, [letters])
    graphs.refuse_xla()
    if graphs.is_saving():
        return _stand_in(call, inputs)
    if name is None and inputs:
        name = _name_of(inputs[0])
    unnamed = "unnamed in a backward function" if graphs.is_backward() else "unnamed"
    key = graphs.Key(call.process_set, unnamed if name is None else f"{operation}.{name}")
    return _add(call, inputs, key.name, "", graphs.number(key))


def _text(node: Any, attribute: str) -> str:
    value: bytes | str = node.get_attr(attribute)
    return value.decode() if isinstance(value, bytes) else value


def _run_for_gradient(node: Any, call: Call, tensors: list[Any]) -> list[Any]:
    """Makes a call that is named after the call of `node`."""
    ticket = node.outputs[0]
    count = 1 if tf.executing_eagerly() else graphs.gradient_number(ticket)
    suffix = _text(node, "suffix") + (".gradient" if count == 1 else f".gradient#{count}")
    if graphs.is_saving():
        return _stand_in(call, tensors).results
    eager_name = node.inputs[len(node.inputs) - node.get_attr("N") :]
    return _add(call, tensors, _text(node, "call"), suffix, ticket, eager_name).results


@tf.RegisterGradient("TersumCollective")  # type: ignore[misc, untyped-decorator, unused-ignore]
def _gradient(node: Any, _ticket: Any, _rows: Any, *given: Any) -> list[Any]:
    """Returns the gradients of a call's inputs, as Horovod defines them."""
    (_, scales, _, *inputs), (ticket, rows, *results) = node.inputs, node.outputs
    upstream = [
        tf.zeros_like(result) if gradient is None else tf.convert_to_tensor(gradient)
        for gradient, result in zip(given, results)
    ]
    kind, option = _KIND_NAMES[node.get_attr("kind")], node.get_attr("option")
    average = Call("all_reduce", node.get_attr("process_set"), OPERATORS["average"])
    backward = functools.partial(_run_for_gradient, node)
    if kind in ("all_reduce", "adasum"):
        same = Call(kind, average.process_set, option, scales, (), _text(node, "compressor"))
        gradients = backward(same, upstream)
    elif kind == "broadcast":
        is_root = option == _job.rank()
        gradients = [part if is_root else part * 0 for part in backward(average, upstream)]
    elif kind == "all_gather":
        own, ends = ticket[2], tf.cumsum(rows, axis=1)
        gradients = [
            tf.reshape(whole[ends[i, own] - rows[i, own] : ends[i, own]], tf.shape(inputs[i]))
            for i, whole in enumerate(backward(average, upstream))
        ]
    elif kind == "all_to_all":
        gradients = backward(Call(kind, average.process_set, splits=rows[0]), upstream)
    else:
        ranks = tf.cast(tf.shape(rows)[1], tf.float64) if option == OPERATORS["sum"] else 1.0
        factor = scales[0] * scales[1] * ranks
        scaled = [part * tf.cast(factor, part.dtype) for part in upstream]
        gradients = backward(Call("all_gather", average.process_set), scaled)
    return [None, None, None, *gradients, *[None] * node.get_attr("N")]
