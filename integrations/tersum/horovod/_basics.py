"""Holds what the front ends of all frameworks share: init(), shutdown() and the reductions."""

from __future__ import annotations

import atexit
import os
import sys
import warnings
from collections.abc import Callable
from typing import Any, NoReturn

import tersum
from tersum._exchange import fetch

from . import _job, _timeline
from .common.exceptions import HorovodInternalError
from .common.process_sets import register

Average, Sum, Adasum, Min, Max, Product = range(6)
OPERATORS = {Average: "average", Sum: "sum", Min: "min", Max: "max", Product: "product"}

at_start: list[Callable[[], None]] = []  # These run after a job has started,
at_end: list[Callable[[], None]] = []  # and these before it ends.


def init(comm: Any = None, process_sets: Any = None) -> None:
    """Joins the job. Later calls do nothing.

    process_sets: a list of ProcessSet, the same on all ranks; or "dynamic", to allow
        add_process_set().
    """
    if process_sets == "dynamic":
        os.environ["HOROVOD_DYNAMIC_PROCESS_SETS"] = "1"
        process_sets = None
    if comm is not None and not isinstance(comm, (list, tuple)):
        raise ValueError("there is no MPI: init() takes no communicator of it")
    if comm and list(comm) != list(range(len(comm))):
        raise ValueError(f"init(comm={comm}): use process sets for a part of the ranks")
    process_sets = list(process_sets or ())
    if not _job.start_job():
        return
    for function in at_start:
        function()
    try:
        register(process_sets)
    except Exception:
        _job.end_job()
        raise
    _timeline.start_with_job()


def shutdown() -> None:
    """Leaves the job. Pending operations fail, here and on the ranks that wait for this one.

    With error feedback, the other ranks first wait for rank 0, which may save a last checkpoint.
    """
    for function in at_end:
        function()
    _job.end_job()
    _timeline.end()


def _at_exit() -> None:
    if hasattr(sys, "last_value"):  # After an uncaught exception no rank waits for a checkpoint.
        fetch.hurry(0)
    shutdown()


fetch.finish_at_exit()  # That then runs after shutdown(), which first fails the others' calls.
atexit.register(_at_exit)


def mpi_enabled() -> bool:
    return False


def mpi_threads_supported() -> bool:
    """Raises ValueError, because there is no MPI."""
    raise ValueError("mpi_threads_supported(): there is no MPI in Tersum")


def gloo_enabled() -> bool:
    return True


def operator_of(op: int | None, average: bool | None) -> int:
    """Returns the reduction that the argument `op` or the older `average` asks for."""
    if average is not None:
        warnings.warn(
            "the argument average is deprecated: use op=hvd.Average or op=hvd.Sum",
            DeprecationWarning,
            stacklevel=4,
        )
        if op is not None:
            raise ValueError("give op or average, not both")
        return Average if average else Sum
    return Average if op is None else op


def guarded(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Calls `function`. The library's errors become ValueError or HorovodInternalError."""
    try:
        return function(*arguments, **options)
    except tersum.InvalidArgument as error:
        raise ValueError(str(error)) from error
    except tersum.Error as error:
        raise HorovodInternalError(str(error)) from error


def not_built(name: str, part: str, remedy: str) -> Any:
    """Returns a class that stands for one of Horovod's names, and raises when it is called."""

    def refuse(*_: Any, **__: Any) -> NoReturn:
        raise NotImplementedError(
            f"{name} belongs to {part}, which Tersum does not support: {remedy}"
        )

    return type(name.rpartition(".")[2], (), {"__init__": refuse})
