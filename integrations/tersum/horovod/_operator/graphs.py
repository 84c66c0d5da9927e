"""Numbers the calls in TensorFlow's graphs. All private names of TensorFlow are here.

Calls with the same key get the numbers 1, 2, ... in the order in which the program has traced
them. Those in a nested function count as if it were inlined at each place that calls it, so such a
function takes the number of its first call as a hidden argument. The branches of a tf.cond start
from the same number. Nothing depends on the names of nodes, or on how often a rank has traced.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
from collections.abc import Hashable
from typing import Any, NamedTuple

import tensorflow as tf  # type: ignore[import-not-found, import-untyped, unused-ignore]
from tensorflow.python.saved_model import (  # type: ignore[import-not-found, import-untyped, unused-ignore]
    save_context,
)

from .._bridges import XLA_REFUSAL

is_saving = save_context.in_save_context


class Key(NamedTuple):
    """Says which calls are counted together."""

    process_set: int
    name: str
    is_turn: bool = False  # whether a call gets the number 0 if a run of a function has no other


@dataclasses.dataclass
class _Record:
    """What has been traced in one graph."""

    taken: dict[Key, int] = dataclasses.field(default_factory=dict)  # with those before a branch
    forks: dict[tuple[str, Key], int] = dataclasses.field(default_factory=dict)  # by name scope
    callees: list[tuple[Any, Any]] = dataclasses.field(default_factory=list)  # number and graph
    looked_at: int | None = None  # how many nodes are known, once some node may hold calls
    lasts: dict[Hashable, Any] = dataclasses.field(default_factory=dict)
    # The rest is only for whole functions, and not for their branches and loops.
    firsts: dict[Key, Any] = dataclasses.field(default_factory=dict)
    offers: dict[Key, tuple[Any, int]] = dataclasses.field(default_factory=dict)
    gradients: collections.Counter[Hashable] = dataclasses.field(
        default_factory=collections.Counter
    )
    kept: list[Any] = dataclasses.field(default_factory=list)
    noted: set[Hashable] = dataclasses.field(default_factory=set)


def _record(graph: Any) -> _Record:
    if not hasattr(graph, "_tersum_record"):
        graph._tersum_record = _Record()
    record: _Record = graph._tersum_record
    return record


def _chain(graph: Any) -> list[Any]:
    """Returns a graph, and those around it up to the first that is no branch or loop."""
    is_part = getattr(graph, "is_control_flow_graph", False)
    return [graph, *(_chain(graph.outer_graph) if is_part else [])]


def _function() -> Any:
    return _chain(tf.compat.v1.get_default_graph())[-1]


def _taken(graph: Any, key: Key) -> int:
    """Returns how many calls of the function come before the next one in `graph`."""
    taken = _record(graph).taken
    if key not in taken and len(_chain(graph)) > 1:
        outer = graph.outer_graph
        _record(outer).looked_at = _record(outer).looked_at or 0
        taken[key] = _taken(outer, key)
        if type(graph).__name__ == "CondBranchFuncGraph":
            taken[key] = _record(outer).forks.setdefault((outer.get_name_scope(), key), taken[key])
    return taken.get(key, 0)


def _advance(graph: Any, key: Key, end: int) -> None:
    for part in _chain(graph):
        _record(part).taken[key] = max(_taken(part, key), end)


def _settle(function: Any, key: Key) -> None:
    """Counts the calls of the last nested function, if it has taken the number it was offered."""
    number, end = _record(function).offers.pop(key, (None, 0))
    if number is not None and number.consumers():
        _advance(number.graph, key, end)


@functools.cache
def _eager_number(value: int) -> Any:
    with tf.init_scope(), tf.device("/CPU:0"):
        return tf.constant(value, tf.int64)


def _first_for_caller(callee: Any, key: Key) -> Any:
    """Returns the hidden argument for a call of the function whose graph is `callee`."""
    _settle(callee, key)
    count = _taken(callee, key)
    if tf.executing_eagerly():
        return _eager_number(0 if key.is_turn and count == 1 else 1)
    if is_saving():
        return tf.constant(1, tf.int64)
    number, start = _next(key)  # TensorFlow also asks for it without making a call.
    _record(_function()).offers[key] = number, start + count
    graph, record = number.graph, _record(number.graph)
    if not record.callees and getattr(graph, "_scope_exit_callbacks", None) is not None:
        graph._add_scope_exit_callback(lambda: _order_gradients(record))
    record.callees.append((number, callee))
    record.looked_at = record.looked_at or 0
    return number


def _order_gradients(record: _Record) -> None:
    """Makes the gradients of one call of a function run in turn, since their calls share names."""
    for node in {node for number, _ in record.callees for node in number.consumers()}:
        tickets = [output for output in node.outputs if output.dtype == tf.int64]
        users = {user for ticket in tickets for user in ticket.consumers()}
        gradients = [u for u in users if "__backward_" in _function_name(u) and u.outputs]
        gradients.sort(key=lambda user: user._id)
        for earlier, later in zip(gradients, gradients[1:]):
            # An edge from the node itself would not wait, since it has no control outputs.
            later._add_control_input(tf.identity_n(list(earlier.outputs))[0].op)


def _function_name(node: Any) -> str:
    return str(node.get_attr("f").name) if node.type == "StatefulPartitionedCall" else ""


def _has_only_calls(node: Any) -> bool:
    """Returns whether a node has no effects other than collectives."""
    if not node._is_stateful or node.type == "TersumCollective":
        return True
    if node.type == "If":
        inner = [getattr(node, name, None) for name in ("_true_graph", "_false_graph")]
    else:
        callees = _record(node.graph).callees if _function_name(node) else []
        inner = [next((graph for number, graph in callees if node in number.consumers()), None)]
    return all(graph and all(map(_has_only_calls, graph.get_operations())) for graph in inner)


def _free_earlier_nodes(graph: Any) -> None:
    """Keeps functions and branches that only make collectives from holding up the next ones."""
    record = _record(graph)
    if record.looked_at is None:
        return
    nodes = graph.get_operations()
    for node in nodes[record.looked_at :]:
        if (node.type == "If" or _function_name(node)) and _has_only_calls(node):
            run_independently(node)
    record.looked_at = len(nodes)


def is_backward() -> bool:
    """Returns whether TensorFlow is tracing the gradient of a whole function."""
    return bool(getattr(_function(), "name", "").startswith("__backward_"))


def _first(function: Any, key: Key) -> Any:
    """Returns the number of a function's first call with `key`."""
    if not hasattr(function, "function_captures") or is_backward():  # It takes no such argument.
        return 1
    firsts = _record(function).firsts
    if key not in firsts:
        spec = tf.TensorSpec([], tf.int64)
        with function.as_default(), tf.control_dependencies(None), tf.device("/CPU:0"):
            firsts[key] = tf.compat.v1.placeholder_with_default(tf.constant(1, tf.int64), [])
        # capture_call_time_value() would ask only for the outermost caller's value.
        for_caller = functools.partial(_first_for_caller, function, key)
        function.function_captures.add_or_replace(key, for_caller, firsts[key], spec, True)
    return firsts[key]


def _next(key: Key) -> tuple[Any, int]:
    """Returns the next number as a tensor, and how many calls of the function come before it."""
    function = _function()
    _settle(function, key)
    for graph in _chain(tf.compat.v1.get_default_graph()):
        _free_earlier_nodes(graph)
    start, first = _taken(tf.compat.v1.get_default_graph(), key), _first(function, key)
    with tf.device("/CPU:0"):
        return tf.constant(start, tf.int64) + first, start


def number(key: Key) -> Any:
    """Returns the number of a call that is being traced, as a tensor."""
    result, start = _next(key)
    _advance(tf.compat.v1.get_default_graph(), key, start + 1)
    return result


def gradient_number(ticket: Any) -> int:
    """Returns which gradient of the call with this ticket is being traced, counted from 1."""
    counts = _record(_function()).gradients
    counts[id(ticket.graph), ticket.name] += 1
    return counts[id(ticket.graph), ticket.name]


def has_parallel_iterations() -> bool:
    """Returns whether this is a loop of TensorFlow 1. The others wait for an iteration's calls."""
    context = tf.compat.v1.get_default_graph()._get_control_flow_context()
    return context is not None and context.GetWhileContext() is not None


def is_compiled() -> bool:
    """Returns whether XLA will compile what is being traced."""
    return tf.__internal__.get_enclosing_xla_context() is not None


def refuse_xla() -> None:
    if is_compiled():
        raise ValueError(XLA_REFUSAL)


def run_independently(node: Any) -> None:
    """Keeps a tf.function from putting a node in line with its other stateful nodes."""
    if manager := getattr(node.graph, "experimental_acd_manager", None):
        manager.run_independently(node)


def _outermost() -> _Record:
    graph = tf.compat.v1.get_default_graph()
    while getattr(graph, "outer_graph", None) is not None:
        graph = graph.outer_graph
    return _record(graph)


def keep(value: Any) -> None:
    """Keeps `value` alive as long as anything can run what is being traced."""
    _outermost().kept.append(value)


def noted() -> set[Hashable]:
    """Returns a set that all parts of what is being traced share."""
    return _outermost().noted


def lasts() -> dict[Hashable, Any]:
    """Returns a place for nodes that later ones may wait for. A session's graph keeps none.

    A tf.function runs all its stateful nodes, but a session only those that are asked for.
    """
    graph = tf.compat.v1.get_default_graph()
    return _record(graph).lasts if getattr(graph, "experimental_acd_manager", None) else {}


eager_mode = tf.__internal__.eager_context.eager_mode


def tensor_of(array: Any) -> Any:
    """Returns an eager tensor that takes an array's memory over, if that is aligned."""
    return tf.__internal__.EagerTensor(array, None)


def stand_ins(specs: list[Any]) -> list[Any]:
    """Returns what a SavedModel has in place of a call's results. It raises an error if it runs."""
    message = (
        "a SavedModel cannot make calls of Horovod: to train on, load it with hvd.load_model(), "
        "or build the model in Python and restore its weights"
    )
    shapes = [[1 if size is None else size for size in spec.shape or []] for spec in specs]
    with tf.control_dependencies([tf.debugging.Assert(False, [message])]):
        zeros = [tf.identity(tf.zeros(shape, spec.dtype)) for shape, spec in zip(shapes, specs)]
    return [tf.compat.v1.placeholder_with_default(z, spec.shape) for z, spec in zip(zeros, specs)]
