"""Finds ranks that were started without the launcher, from marks in the default group's store.

A process under the launcher leaves its mark before it creates the default group's backend. So once
a rank has provably passed that point, a missing mark cannot mean that the rank is slow. Such a rank
may still call Tersum itself. It leaves a mark then, and gets a few seconds for that.
"""

from __future__ import annotations

import contextlib
import json
import time
import weakref
from collections.abc import Iterable, Mapping
from typing import Any

import torch.distributed as dist

from .. import _settings, _torch_private
from .._output import Log

_KEY = "tersum/mark/{}"
_ATTEMPT, _STARTED = "tersum/attempt", "tersum/started/{}/{}"
_GRACE_MS = 5000
_MOST_NAMED = 16

# The default groups in whose store this rank has a mark. True if the launcher has left it.
_own: weakref.WeakKeyDictionary[dist.ProcessGroup, bool] = weakref.WeakKeyDictionary()
met: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()  # these have had a collective


def remedy() -> str:
    """Returns what to do about ranks that lack the launcher, by how this one has got it."""
    if _settings.variable("TERSUM_AUTO"):
        return "install Tersum on all hosts, and set TERSUM_AUTO before their workers import torch"
    return "start the program with -m tersum.torch on all hosts"


class NoLauncherError(dist.DistBackendError):
    """The error that says that ranks were started without the launcher."""

    @classmethod
    def of(cls, ranks: list[int], more: str = "") -> NoLauncherError:
        """Returns the error for these global ranks. `more` ends its message."""
        return cls(f"{in_words(ranks)} started without Tersum's patches: {remedy()}{more}")


def leave(store: dist.Store, rank: int, settings: Mapping[str, str]) -> None:
    """Writes the mark of `rank`, which holds `settings`, into the default group's `store`."""
    store.set(_KEY.format(rank), json.dumps(settings))


def note_start(store: dist.Store, rank: int) -> None:
    """Begins a new attempt of the job, if the default group's `store` has seen this rank before.

    A store may outlive a restart, which torchrun counts only on the hosts whose workers failed.
    """
    number = store.compare_set(_ATTEMPT, "", "0").decode()
    if store.check([_STARTED.format(number, rank)]):
        number = store.compare_set(_ATTEMPT, number, str(int(number) + 1)).decode()
    store.set(_STARTED.format(number, rank), "")


def attempt() -> str:
    """Returns a name for the job's present attempt, which all its ranks share."""
    world = dist.group.WORLD or _torch_private.all_groups()[0]
    return str(_torch_private.store_of(world).compare_set(_ATTEMPT, "", "0").decode())


def note_launched(world: dist.ProcessGroup) -> None:
    """Records that the launcher has called leave() for this new default group."""
    _own[world] = True


def leave_own() -> None:
    """Leaves a mark without settings, unless this rank has one: it calls Tersum by itself.

    That works even just before init_process_group() returns, when its group is the only one.
    """
    world = dist.group.WORLD or next(iter(_torch_private.all_groups()), None)
    if world is not None and world not in _own:
        _own[world] = False
        with contextlib.suppress(RuntimeError):  # the store may have gone with a failed rank
            leave(_torch_private.store_of(world), world.rank(), {})


def _missing(store: dist.Store, ranks: list[int]) -> list[int]:
    """Returns those of the global `ranks` that have no mark."""
    if store.check([_KEY.format(rank) for rank in ranks]):
        return []
    return [rank for rank in ranks if not store.check([_KEY.format(rank)])]


def read(store: dist.Store, ranks: Iterable[int]) -> dict[int, dict[str, Any]]:
    """Returns the settings in the marks of the global `ranks`, as far as they have any yet."""
    asked = list(ranks)
    marked = sorted(set(asked) - set(_missing(store, asked)))
    values = store.multi_get([_KEY.format(rank) for rank in marked]) if marked else []
    return {rank: json.loads(value) for rank, value in zip(marked, values)}


def store_of_launcher() -> dist.Store | None:
    """Returns the store with the marks, or None unless the launcher has left this rank's there."""
    world = dist.group.WORLD
    return _torch_private.store_of(world) if world is not None and _own.get(world) else None


def without_launcher(groups: Iterable[dist.ProcessGroup | None]) -> list[int]:
    """Returns the global ranks of `groups` whose mark is not the launcher's, or is missing.

    Call it only when these ranks have all called Tersum. The list is empty if this process has no
    mark of the launcher itself. None stands for the default group.
    """
    if (store := store_of_launcher()) is None:
        return []
    ranks = sorted({rank for group in groups for rank in dist.get_process_group_ranks(group)})
    marks = read(store, ranks)
    return [rank for rank in ranks if not marks.get(rank)]


def unfit_ranks() -> dict[int, str]:
    """Returns the global ranks that have TERSUM_AUTO but an unsupported PyTorch, with the reasons.

    tersum_auto leaves their marks. It sees those that are there, and does not wait for others.
    """
    store = store_of_launcher()
    marks = {} if store is None else read(store, range(dist.get_world_size()))
    return {rank: its["unfit"] for rank, its in marks.items() if "unfit" in its}


def in_words(ranks: list[int]) -> str:
    """Returns "rank 3" or "ranks 3, 4", and shortens a long list."""
    words = ", ".join(map(str, ranks[:_MOST_NAMED]))
    if len(ranks) > _MOST_NAMED:
        words += f" and {len(ranks) - _MOST_NAMED} more"
    return f"ranks {words}" if len(ranks) > 1 else f"rank {words}"


def _started(ranks: list[int]) -> list[int]:
    """Returns those of the global `ranks` that have provably created their default group."""
    groups = [
        one for one in _torch_private.all_groups() if one in met or _torch_private.has_met(one)
    ]
    started = {rank for group in groups for rank in dist.get_process_group_ranks(group)}
    return [rank for rank in ranks if rank in started]


def require_launcher(group: dist.ProcessGroup) -> None:
    """Blocks until all ranks of `group` have a mark.

    Raises NoLauncherError if one was provably started without the launcher, and has not called
    Tersum within TERSUM_JOIN_TIMEOUT_MS, by default 5 s. Without that proof it only warns, and
    raises DistBackendError after the group's timeout.
    """
    if (store := store_of_launcher()) is None:
        return
    name = "TERSUM_JOIN_TIMEOUT_MS"
    grace = (_settings.number(name) if _settings.variable(name) else _GRACE_MS) / 1000
    missing, begin, has_warned = dist.get_process_group_ranks(group), time.monotonic(), False
    while missing := _missing(store, missing):
        waited = time.monotonic() - begin
        if waited > grace and (started := _started(missing)):
            raise NoLauncherError.of(
                started, ". If it calls Tersum by itself later, raise TERSUM_JOIN_TIMEOUT_MS"
            )
        doubt = f"Tersum is still not active on {in_words(missing)} after {waited:.0f} s"
        if waited > max(grace, _torch_private.timeout_of(group)):
            raise dist.DistBackendError(f"{doubt}: {remedy()}")
        if waited > grace and not has_warned:
            has_warned = True
            Log().warning("tersum: %s. Unless startup is just slow, %s", doubt, remedy())
        time.sleep(min(0.01 + waited / 4, 0.5))
