"""Takes part in the creation of a program's process groups.

It leaves this process's mark in the default group's store. With TERSUM_TORCH_ALL_CALLS, it also
replaces the NCCL and Gloo backends with the "tersum" backend.
"""

from __future__ import annotations

import functools
import inspect
import re
from typing import Any

import torch.distributed as dist

from ... import _patches, _torch_private
from ..._exchange.sizes import host_id
from ..._output import Log
from .. import _marks, _rendezvous, _votes
from .._attach import policy

_WARNING_SECONDS = 5

_asked: dict[str, Any] = {}  # the program's arguments that init_process_group() has not got
_undo: list[_patches.Undo] = []  # each ends a replacement


class _OtherBackendError(Exception):
    """Ends the creation of the backend "tersum", because a rank has created another."""


def _is_replaced(backend: Any) -> bool:
    """Returns whether `backend` names only NCCL or Gloo, also as in "cpu:gloo,cuda:nccl"."""
    names = re.sub(r"\w+:", "", str(backend).lower()).split(",")
    return set(map(_torch_private.common_name, names)) <= {"nccl", "gloo"}


def _with_tersum(is_default: bool, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Calls `function` with the "tersum" backend in place of NCCL or Gloo, and returns its result.

    If it replaces the backend, it also drops `pg_options`.

    is_default: Whether `function` creates the default group. Only then is an unspecified backend
        replaced, since other groups inherit theirs.
    function: The original init_process_group() or new_group().
    """
    bound = inspect.signature(function).bind(*arguments, **keywords)
    backend = bound.arguments.get("backend")
    if _is_replaced(backend) if backend else is_default:
        bound.arguments["backend"] = "tersum"
        options = bound.arguments.pop("pg_options", None)  # these are specific to NCCL or Gloo
        if is_default:
            _asked.update(backend=dist.Backend(backend or "undefined"), backend_options=options)
    try:
        return function(*bound.args, **bound.kwargs)
    finally:
        _asked.clear()


def replace() -> None:
    """Makes all NCCL and Gloo process groups that are created from now on use Tersum."""
    _undo.append(_patches.DEFAULT_GROUP.add(functools.partial(_with_tersum, True)))
    _undo.append(_patches.SUBGROUP.add(functools.partial(_with_tersum, False)))


def with_replacement(function: _patches.Function) -> _patches.Function:
    """Returns init_process_group(), which is `function`, as replace() would have patched it."""
    if _undo and _patches.DEFAULT_GROUP.is_active and not _asked:
        return functools.partial(_with_tersum, True, function)
    return function


def _watch_backends(store: dist.Store, size: int, waited: float) -> None:
    """Raises _OtherBackendError if a rank creates the default group with another backend.

    A rank without the launcher shows that only if its backend writes to the `store`, as Gloo does.
    So after `waited` seconds without a sign of a rank, it also warns once.
    """
    marks = _marks.read(store, range(size))
    if others := [rank for rank, its in marks.items() if its and its["backend"] != "tersum"]:
        raise _OtherBackendError(f"is not set on {_marks.in_words(others)}")
    if not (missing := [rank for rank in range(size) if rank not in marks]):
        return
    if any("tersum" not in key for key in getattr(store, "list_keys", list)()):
        raise _OtherBackendError(f"or Tersum's patches are missing on {_marks.in_words(missing)}")
    if _WARNING_SECONDS <= waited < _WARNING_SECONDS + 1:
        Log().warning(
            "tersum: Tersum is not active yet on %s. Unless startup is just slow, %s",
            _marks.in_words(missing),
            _marks.remedy(),
        )


def _create_replaced(function: Any, bound: inspect.BoundArguments, store: dist.Store) -> Any:
    """Creates the default group with the backend "tersum", or else with the program's backend.

    The latter happens, with a warning, if another rank waits in that backend, where nothing else
    can reach it. No later group is replaced then.
    """
    watcher = functools.partial(_watch_backends, store, bound.arguments["group_size"])
    _rendezvous.watchers.append(watcher)
    try:
        return function(*bound.args, **bound.kwargs)
    except _OtherBackendError as error:
        Log().warning(
            "tersum: all ranks keep the program's backend, because %s %s", policy.ALL_CALLS, error
        )
    finally:
        _rendezvous.watchers.remove(watcher)
    while _undo:
        _undo.pop()()
    bound.arguments.update(_asked)
    return function(*bound.args, **bound.kwargs)


def on_new_group(function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Calls PyTorch's `function` that creates a group. For the default group, leaves a mark."""
    bound = inspect.signature(function).bind(*arguments, **keywords)
    given = bound.arguments
    if given["global_ranks_in_group"] or given["group_size"] < 2:  # MPI gives -1, and has no store
        made = function(*arguments, **keywords)
    else:
        made = _create_with_mark(function, bound)
    if _votes.has_withdrawn():
        _votes.withdraw("")  # It must withdraw from the new group too.
    return made


def _create_with_mark(function: Any, bound: inspect.BoundArguments) -> Any:
    """Leaves this rank's mark, and creates the default group by calling `function`."""
    given, arguments, keywords = bound.arguments, bound.args, bound.kwargs
    store = dist.PrefixStore(f"{given['group_name']}/", given["store"])
    options = policy.launched.options
    mark = {"backend": str(given["backend"]), "sync": options.sync, "auto": policy.launched.spec}
    mark["compressor"] = "" if options.is_dense else options.choice.spec or "rules"
    mark.update(host=host_id(given["group_rank"]))
    _marks.note_start(store, given["group_rank"])
    _marks.leave(store, given["group_rank"], mark)
    made = _create_replaced(function, bound, store) if _asked else function(*arguments, **keywords)
    _marks.note_launched(made[0])
    return made
