"""Implements Horovod's collectives on NumPy arrays. All but start_allreduce() block."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tersum import _library

from .. import _job, _timeline
from .._basics import OPERATORS, Adasum, Average, Sum, guarded
from ..common.process_sets import global_process_set

Array = NDArray[Any]


def type_code(name: str) -> int:
    """Returns the library's code for the name of a dtype, or raises ValueError if it has none."""
    if name not in _library.DTYPES:
        raise ValueError(
            f"tensors of type {name} cannot be exchanged: use one of {', '.join(_library.DTYPES)}"
        )
    return _library.DTYPES[name]


def _start(
    kind: str, arrays: Sequence[Array], name: str | None, process_set: Any, **options: Any
) -> tuple[Any, list[Array]]:
    """Starts a named call. It returns the Work, and the outputs if they have the inputs' shapes.

    A call that blocks ends before the next one begins, so all calls without a name can share one.
    Ranks that make different calls then get an error, and do not wait for each other.
    """
    members = _job.process_set(process_set)
    inputs = [np.asarray(array, order="C") for array in arrays]
    keeps_shapes = kind in ("all_reduce", "adasum", "broadcast")
    outputs = [np.empty_like(array) for array in inputs] if keeps_shapes else []
    tensors = _job.Tensors(
        [array.ctypes.data for array in inputs],
        [array.ctypes.data for array in outputs] or [None] * len(inputs),
        [type_code(array.dtype.name) for array in inputs],
        [array.shape for array in inputs],
    )
    operation = kind.replace("_", "")
    full_name = "noname" if name is None else f"{operation}.{name}"
    work = guarded(members.start, kind, full_name, tensors, keep=(inputs, outputs), **options)
    _timeline.record(full_name, operation, work)
    return work, outputs


def _run(
    kind: str, arrays: Sequence[Array], name: str | None, process_set: Any, **options: Any
) -> list[tuple[Array, list[int]]]:
    """Makes a named call. It returns each result, with the rows from each rank if those vary."""
    members = _job.process_set(process_set)
    work, outputs = _start(kind, arrays, name, process_set, **options)
    guarded(work.wait)
    if outputs:
        return [(output, []) for output in outputs]
    results = []
    for index, array in enumerate(map(np.asarray, arrays)):
        address, rows = members.result(work, index)
        count = rows[members.communicator.rank] if kind == "reduce_scatter" else sum(rows)
        result = np.empty((count, *array.shape[1:]), array.dtype)
        ctypes.memmove(result.ctypes.data, address, result.nbytes)
        results.append((result, rows))
    return results


def start_allreduce(
    arrays: Sequence[Array], op: int, process_set: Any, name: str | None = None, **options: Any
) -> Callable[[], list[Array]]:
    """Starts allreduce(), and returns a function that waits for its results."""
    if op != Adasum and op not in OPERATORS:
        raise ValueError(f"unknown op {op}: use hvd.Average, Sum, Adasum, Min, Max or Product")
    kind, operator = ("adasum", "sum") if op == Adasum else ("all_reduce", OPERATORS[op])
    work, outputs = _start(kind, arrays, name, process_set, op=operator, **options)

    def finish() -> list[Array]:
        guarded(work.wait)
        return outputs

    return finish


def allreduce(
    arrays: Sequence[Array], op: int, process_set: Any, name: str | None = None, **options: Any
) -> list[Array]:
    """Reduces the arrays of all ranks. The options are `scales`, `remark` and `compressor`."""
    return start_allreduce(arrays, op, process_set, name, **options)()


def allgather(
    arrays: Sequence[Array], process_set: Any, name: str | None = None
) -> list[tuple[Array, list[int]]]:
    """Concatenates the arrays of all ranks, and tells how many rows came from each."""
    return _run("all_gather", [np.atleast_1d(array) for array in arrays], name, process_set)


def broadcast(
    arrays: Sequence[Array], root_rank: int, process_set: Any, name: str | None = None
) -> list[Array]:
    """Returns the arrays of `root_rank`, which is a rank of the whole job."""
    ranks = _job.process_set(process_set).ranks
    if root_rank not in ranks:
        raise ValueError(f"broadcast from rank {root_rank}: the ranks are {ranks}")
    results = _run("broadcast", arrays, name, process_set, root=ranks.index(root_rank))
    return [result for result, _ in results]


def alltoall(
    array: Array, splits: Sequence[int], process_set: Any, name: str | None = None
) -> tuple[Array, list[int]]:
    """Sends splits[r] rows to rank r, or equal parts if `splits` is empty."""
    size = len(_job.process_set(process_set).ranks)
    if len(splits) not in (0, size) or any(rows < 0 for rows in splits):
        raise ValueError(
            f"alltoall: splits is {splits}, but needs a count for each of {size} ranks"
        )
    return _run("all_to_all", [array], name, process_set, splits=splits or None)[0]


def reducescatter(
    arrays: Sequence[Array], op: int, process_set: Any, name: str | None = None, **options: Any
) -> list[Array]:
    """Reduces the arrays of all ranks, and returns this rank's share of the rows."""
    if op not in (Average, Sum):
        raise ValueError("reducescatter takes op=hvd.Average or op=hvd.Sum")
    results = _run("reduce_scatter", arrays, name, process_set, op=OPERATORS[op], **options)
    return [result for result, _ in results]


def join() -> int:
    """Blocks until all ranks have called it, and returns the one that was last."""
    work = guarded(_job.process_set(global_process_set).join)
    guarded(work.wait)
    return int(_library.get("named_last_joined", work._handle, ctypes.c_int))


def sent_bytes(process_set: Any) -> int:
    """Returns the bytes that this rank has sent for all named calls of a process set."""
    return int(
        _library.get("named_sent_bytes", _job.process_set(process_set)._handle, ctypes.c_uint64)
    )
