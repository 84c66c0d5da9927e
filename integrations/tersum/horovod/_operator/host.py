"""Calls functions of Python from a graph, with its tensors' memory and without blocking it."""

from __future__ import annotations

import ctypes
import functools
import itertools
import math
import queue
import secrets
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf  # type: ignore[import-not-found, import-untyped, unused-ignore]

import tersum

from .. import _job
from .._host.calls import Array
from . import graphs
from .native import functions, operations

HostFunction = Callable[..., Sequence[Array]]


class _Tensor:
    """Holds a tensor of TensorFlow's C interface, as long as any array shows its memory."""

    def __init__(
        self, handle: int, data: tuple[int, bool], shape: Sequence[int], dtype: Any
    ) -> None:
        """`data` is the address of the elements, and whether they are read-only."""
        weakref.finalize(self, functions.tersum_tf_free, handle).atexit = False  # type: ignore[misc, unused-ignore]
        self.handle, self._shape, self._dtype = handle, tuple(shape), np.dtype(dtype)
        self._bytes = math.prod(shape) * self._dtype.itemsize
        self.__array_interface__ = dict(shape=(self._bytes,), typestr="|u1", data=data, version=3)

    def array(self) -> Array:
        if not self._bytes:
            return np.empty(self._shape, self._dtype)
        elements: Array = np.asarray(self).view(self._dtype)
        return elements.reshape(self._shape)

    @staticmethod
    def behind(array: Array) -> _Tensor | None:
        """Returns the tensor that a contiguous array shows just as it is, if there is one."""
        base: Any = array
        while isinstance(base, np.ndarray):
            base = base.base
        if isinstance(base, _Tensor) and (base._shape, base._dtype) == (array.shape, array.dtype):
            return base
        return None


def _input(run: int, index: int, dtype: Any) -> Array:
    facts = (ctypes.c_size_t * 256)()
    handle = functions.tersum_tf_input(run, index, facts)
    if not handle:
        raise ValueError(f"input {index} has no value")
    return _Tensor(handle, (facts[0], True), facts[2 : 2 + facts[1]], dtype.as_numpy_dtype).array()


def _copied(array: Array) -> _Tensor:
    address, shape = ctypes.c_size_t(), (ctypes.c_size_t * array.ndim)(*array.shape)
    described = tf.as_dtype(array.dtype).as_datatype_enum, shape, array.ndim
    handle = functions.tersum_tf_copy(array.ctypes.data, *described, ctypes.byref(address))
    if not handle:
        raise MemoryError(f"TensorFlow has no host memory for {array.nbytes} bytes")
    return _Tensor(handle, (address.value, False), array.shape, array.dtype)


def copy_of(array: Any) -> Array:
    """Returns a copy in TensorFlow's memory, which can become an output without another copy."""
    return _copied(np.asarray(array, order="C")).array()


def error_of(error: BaseException) -> Any:
    """Returns the error of TensorFlow that stands for an exception, as in Horovod's operators."""
    is_invalid = isinstance(error, ValueError)
    kind = tf.errors.InvalidArgumentError if is_invalid else tf.errors.UnknownError
    if isinstance(error.__cause__, tersum.Mismatch):
        kind = tf.errors.FailedPreconditionError
    return kind(None, None, f"{type(error).__name__}: {error}")


class _Node:
    """What Python knows of a node."""

    def __init__(
        self, function: HostFunction, inputs: list[Any], outputs: list[Any], process_set: int | None
    ) -> None:
        self.process_set = process_set
        self._function, self._inputs, self._outputs = function, inputs, outputs

    def run(self, run: int) -> None:
        """Calls the function for one run of the node, and ends that run."""
        try:
            arrays = [_input(run, index, dtype) for index, dtype in enumerate(self._inputs)]
            results = self._function(*arrays)
            for index, dtype in enumerate(self._outputs):
                _set_output(run, index, results[index], dtype)
        except BaseException as error:
            _fail(run, error)
        else:
            functions.tersum_tf_end(run, 0, None)


def _set_output(run: int, index: int, result: Array, dtype: Any) -> None:
    array = np.asarray(result, dtype.as_numpy_dtype, order="C")
    tensor = _Tensor.behind(array) or _copied(array)
    functions.tersum_tf_set_output(run, index, tensor.handle)


def _fail(run: int, error: BaseException) -> None:
    failure = error_of(error)
    functions.tersum_tf_end(run, failure.error_code, failure.message.encode(errors="replace"))


_nodes: weakref.WeakValueDictionary[int, _Node] = weakref.WeakValueDictionary()
# An imported graph has the numbers of the process that has built it, which began elsewhere.
_numbers = itertools.count(2**24 + secrets.randbelow(2**31 - 2**25))


def _forever(step: Callable[[], None], name: str) -> None:
    def loop() -> None:
        while True:
            step()

    threading.Thread(target=loop, name=name, daemon=True).start()


@functools.cache
def _line(process_set: int) -> queue.SimpleQueue[Callable[[], None]]:
    """Returns the queue of the thread that runs a process set's functions."""
    runs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    _forever(lambda: runs.get()(), f"tersum-set-{process_set}")
    return runs


def _dispatch() -> None:
    number = ctypes.c_int()
    handle = functions.tersum_tf_next(ctypes.byref(number))
    node = _nodes.get(number.value)
    if node is None:
        _fail(handle, ValueError("another process has built this graph: build it in this one"))
    elif node.process_set is None:
        node.run(handle)
    else:
        _line(node.process_set).put(functools.partial(node.run, handle))


@functools.cache
def start_dispatching() -> None:
    """Starts the thread that runs nodes, and that fails those of an imported graph."""
    _forever(_dispatch, "tersum-nodes")


_job.watch_sets(lambda *_: start_dispatching())


def on_host(
    function: HostFunction,
    inputs: Sequence[Any],
    outputs: Sequence[Any],
    process_set: int | None = None,
    turn: graphs.Key | None = None,
) -> list[Any]:
    """Adds a node to the graph that calls `function` with its inputs as read-only arrays.

    outputs: a tf.TensorSpec for each array that the function returns, and at least one.
    process_set: the one in whose thread the function runs. Without it, it must not block.
    turn: the key of a function that communicates. All ranks of the set run such functions in the
        same order. That takes a barrier before each, unless it gets the number 0.
    """
    graphs.refuse_xla()
    if graphs.is_saving():
        return graphs.stand_ins(list(outputs))
    start_dispatching()
    tensors = [tf.convert_to_tensor(tensor) for tensor in inputs]
    dtypes, number = [spec.dtype for spec in outputs], next(_numbers)
    _nodes[number] = node = _Node(function, [t.dtype for t in tensors], dtypes, process_set)
    graphs.keep(node)
    if turn is not None and graphs.is_backward():
        turn = turn._replace(name=f"{turn.name} in a backward function")
    with tf.device("/CPU:0"):
        results: list[Any] = operations.tersum_host_call(
            graphs.number(turn) if turn else 0,
            tensors,
            call=turn.name if turn else "",
            function=number,
            process_set=process_set or 0,
            Tout=dtypes,
        )
    for result, spec in zip(results, outputs):
        result.set_shape(spec.shape)
    if process_set is None:
        graphs.run_independently(results[0].op)
    return results


tf.no_gradient("TersumHostCall")
