"""Adds up what the ranks of a host have sent, for the summary of a model's first rank.

The end of a program is no place for a collective, and its process groups may be gone by then. So
each rank writes its totals into an anonymous file in memory, which the first rank has opened.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import json
import os
import secrets
import time
from collections.abc import Collection, Iterable
from typing import Any

import torch.distributed as dist

from .... import _torch_private
from ... import _marks

_PATIENCE = 5.0  # The first rank waits so many seconds for ranks that are still running.


@functools.cache
def _own_file(process: int) -> tuple[int, str]:
    """Returns the descriptor and the address of this process's file. A forked child has its own."""
    name = f"tersum-totals-{secrets.token_hex(8)}"
    descriptor = os.memfd_create(name)
    return descriptor, f"/proc/{process}/fd/{descriptor} {name}"


def address() -> str:
    """Returns the text by which the other ranks of this host find this rank's totals, or ""."""
    try:
        return _own_file(os.getpid())[1]
    except (AttributeError, OSError):  # Not every Python and kernel has such files.
        return ""


def _is_alive(its_address: str) -> bool:
    """Returns whether the rank with this address runs, and is visible to this one."""
    path, _, name = its_address.partition(" ")
    with contextlib.suppress(OSError):
        return name in os.readlink(path)
    return False


def ranks_of(groups: Iterable[Any]) -> set[int]:
    """Returns the global ranks of those groups that torch.distributed has made."""
    known = [one for one in groups if one in _torch_private.all_groups()]
    return {rank for group in known for rank in dist.get_process_group_ranks(group)}


def _marks_of(ranks: Iterable[int]) -> dict[int, dict[str, Any]]:
    """Returns the marks that the launchers of these ranks have left so far."""
    with contextlib.suppress(RuntimeError):  # The store may have gone with its rank.
        if (store := _marks.store_of_launcher()) is not None:
            return {rank: its for rank, its in _marks.read(store, ranks).items() if "host" in its}
    return {}


def are_on_several(ranks: Collection[int]) -> bool:
    """Returns whether these ranks may lie on several hosts. It is not collective."""
    marks = _marks_of(ranks)
    return bool(marks) and len({marks.get(rank, {}).get("host") for rank in ranks}) > 1


class Neighbours:
    """Passes this rank's totals to the first ranks on its host, and gets those that it is due."""

    def __init__(self) -> None:
        self._owed: dict[str, collections.Counter[str]] = {}  # by the address of a first rank
        self._files: dict[str, tuple[int, int | None]] = {}  # rank and descriptor, by address

    def join(self, ranks: Collection[int], is_first: bool) -> collections.Counter[str] | None:
        """Notes a model of these ranks, which all call it once they have met.

        Returns the totals to which this rank must add the model for its first rank, or None if it
        is the first rank itself, or that is on another host.
        """
        own, first = dist.get_rank(), min(ranks, default=-1)
        marks = _marks_of(ranks if is_first else {own, first} & set(ranks))
        here = {r: its for r, its in marks.items() if its["host"] == marks.get(own, {}).get("host")}
        if first not in here or is_first != (own == first):
            return None
        if not is_first:
            return self._owed.setdefault(here[first]["totals"], collections.Counter())
        for rank, mark in here.items():
            if rank != own and mark["totals"] not in self._files:
                self._files[mark["totals"]] = rank, self._open(mark["totals"])
        return None

    @staticmethod
    def _open(its_address: str) -> int | None:
        """Returns a descriptor of a rank's file, which outlives that rank, or None."""
        with contextlib.suppress(OSError):
            if _is_alive(its_address):
                return os.open(its_address.partition(" ")[0], os.O_RDONLY)
        return None

    def publish(self) -> None:
        """Writes the totals that this rank owes. Call it once, at exit."""
        if self._owed and address():
            os.pwrite(_own_file(os.getpid())[0], json.dumps(self._owed).encode(), 0)

    @staticmethod
    def _read(descriptor: int, its_address: str, deadline: float) -> dict[str, int] | None:
        """Returns what a rank has published for this one. It waits while that rank runs."""
        while True:
            may_come = _is_alive(its_address) and time.monotonic() < deadline
            with contextlib.suppress(ValueError):  # The file is empty until then.
                text = os.pread(descriptor, os.fstat(descriptor).st_size, 0)
                return json.loads(text).get(address())  # type: ignore[no-any-return]
            if not may_come:
                return None
            time.sleep(0.01)

    def add_to(self, totals: collections.Counter[str]) -> tuple[int, list[int]]:
        """Adds the others' totals. Returns how many it has got, and the ranks that it has not."""
        deadline, missing = time.monotonic() + _PATIENCE, []
        for its_address, (rank, descriptor) in self._files.items():
            found = None if descriptor is None else self._read(descriptor, its_address, deadline)
            if found is None:
                missing.append(rank)
            totals.update(found)
        return len(self._files) - len(missing), missing
