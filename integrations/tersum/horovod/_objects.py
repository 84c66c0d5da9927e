"""Implements Horovod's collectives on Python objects, for all frameworks. They block."""

from __future__ import annotations

import ctypes
import itertools
from typing import Any

import cloudpickle  # type: ignore[import-untyped, unused-ignore]

from tersum._library import DTYPES

from . import _job, _timeline
from ._basics import guarded
from .common.process_sets import global_process_set


def _call(kind: str, name: str | None, members: Any, data: bytearray, **options: Any) -> Any:
    """Makes a named call on `data`, and returns its finished Work. A broadcast is in place.

    All calls without a name share one, so ranks that make different calls get an error.
    """
    memory = (ctypes.c_char * len(data)).from_buffer(data)
    address = ctypes.addressof(memory)
    output = address if kind == "broadcast" else None
    tensors = _job.Tensors([address], [output], [DTYPES["uint8"]], [(len(data),)])
    operation = kind.replace("_", "")
    full_name = "noname" if name is None else f"{operation}.{name}"
    work = guarded(members.start, kind, full_name, tensors, keep=memory, **options)
    _timeline.record(full_name, operation, work)
    guarded(work.wait)
    return work


def allgather_object(
    obj: Any, session: Any = None, name: str | None = None, process_set: Any = global_process_set
) -> list[Any]:
    """Returns the objects of all ranks. They must be picklable. `session` has no effect."""
    members = _job.process_set(process_set)
    work = _call("all_gather", name, members, bytearray(cloudpickle.dumps(obj)))
    address, lengths = members.result(work, 0)
    starts = itertools.accumulate(lengths, initial=address)
    pickles = ((ctypes.c_char * n).from_address(at) for at, n in zip(starts, lengths))
    return [cloudpickle.loads(one) for one in pickles]


def broadcast_object(
    obj: Any,
    root_rank: int = 0,
    session: Any = None,
    name: str | None = None,
    process_set: Any = global_process_set,
) -> Any:
    """Returns the object of `root_rank`, which must be picklable. `session` has no effect."""
    members = _job.process_set(process_set)
    if root_rank not in members.ranks:
        raise ValueError(f"broadcast from rank {root_rank}: the ranks are {members.ranks}")
    root, is_root = members.ranks.index(root_rank), _job.rank() == root_rank
    data = bytearray(cloudpickle.dumps(obj) if is_root else b"")
    length = bytearray(len(data).to_bytes(8, "little"))
    _call("broadcast", name, members, length, root=root)
    data = data if is_root else bytearray(int.from_bytes(length, "little"))
    _call("broadcast", name, members, data, root=root)
    return obj if is_root else cloudpickle.loads(data)
