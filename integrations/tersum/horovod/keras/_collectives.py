"""Defines the collectives of horovod.keras, which take numbers, arrays and tensors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from .._basics import Average, operator_of
from .._bridges import without_autograph
from .._compression import Compression
from .._host import calls
from .._host.replicas import note_broadcast
from .._host.sources import source_of
from ..common.process_sets import global_process_set
from ._backend import evaluated, has_sessions, keras, to_numpy, variables_among, wait_for_steps


def _tensorflow() -> Any:
    """Returns TensorFlow's collectives if that is the backend, since they also work in graphs."""
    if keras.backend.backend() != "tensorflow":
        return None
    from ..tensorflow import mpi_ops

    return mpi_ops


def _array(value: Any) -> calls.Array:
    """Returns `value` with the dtype that the backend would give it."""
    wait_for_steps()
    return np.asarray(to_numpy(keras.ops.convert_to_tensor(value)))


@without_autograph
def allreduce(
    value: Any,
    name: str | None = None,
    average: bool | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    op: int | None = None,
    compression: Any = Compression.none,
) -> Any:
    """Returns the values of all ranks, combined. By default that is their average."""
    op, scales = operator_of(op, average), (prescale_factor, postscale_factor)
    if operations := _tensorflow():
        return evaluated(operations.allreduce(value, None, "", "", compression, op, *scales, name))
    array, context = compression.compress(_array(value))
    (result,) = calls.allreduce([array], op, global_process_set, name, scales=scales, compressor="")
    return keras.ops.convert_to_tensor(compression.decompress(result, context))


@without_autograph
def allgather(value: Any, name: str | None = None) -> Any:
    """Returns the values of all ranks, concatenated along the first dimension."""
    if operations := _tensorflow():
        return evaluated(operations.allgather(value, name))
    ((result, _),) = calls.allgather([_array(value)], global_process_set, name)
    return keras.ops.convert_to_tensor(result)


@without_autograph
def broadcast(value: Any, root_rank: int, name: str | None = None) -> Any:
    """Returns the value of rank `root_rank`."""
    if operations := _tensorflow():
        return evaluated(operations.broadcast(value, root_rank, name))
    (result,) = calls.broadcast([_array(value)], root_rank, global_process_set, name)
    return keras.ops.convert_to_tensor(result)


@without_autograph
def reducescatter(value: Any, name: str | None = None, op: int = Average) -> Any:
    """Combines the values of all ranks, and returns this rank's share of the rows."""
    if operations := _tensorflow():
        return evaluated(operations.reducescatter(value, op=op, name=name))
    (result,) = calls.reducescatter([_array(value)], op, global_process_set, name, compressor="")
    return keras.ops.convert_to_tensor(result)


@without_autograph
def broadcast_variables(
    variables: Sequence[Any], root_rank: int, process_set: Any = global_process_set
) -> None:
    """Gives the variables of all ranks the values that they have on rank `root_rank`."""
    variables = variables_among(variables)
    if operations := _tensorflow():
        evaluated(operations.broadcast_(variables, root_rank, process_set=process_set))
    elif variables:
        results = calls.broadcast(list(map(_array, variables)), root_rank, process_set)
        for variable, result in zip(variables, results):
            variable.assign(result)
        note_broadcast(map(source_of, variables), process_set)


def broadcast_global_variables(root_rank: int) -> None:
    """Broadcasts all global variables of TensorFlow 1's graph, in the session of Keras."""
    if not has_sessions():
        raise RuntimeError(
            "hvd.broadcast_global_variables() needs a graph of TensorFlow 1: use "
            "hvd.broadcast_variables() or hvd.callbacks.BroadcastGlobalVariablesCallback"
        )
    evaluated(_tensorflow().broadcast_global_variables(root_rank))
