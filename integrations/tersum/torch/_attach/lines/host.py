"""Adds up what the ranks of a host have sent, for the summary of a model's first rank.

The end of a program is no place for a collective, and its process groups may be gone by then. So
each rank appends its totals to an anonymous file in memory, which the first rank has made.
"""

from __future__ import annotations

import collections
import contextlib
import json
import os
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

import torch.distributed as dist

from .... import _torch_private
from ... import _marks

_PATIENCE = 5.0  # The first rank waits so many seconds for ranks that are still running.
_NAME = "tersum-totals-{}"


def _address_of(process: object) -> str:
    """Returns a process's id with its start time, or "" if it has ended or is not visible."""
    with contextlib.suppress(OSError):
        state, *fields = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()
        return "" if state == b"Z" else f"{process}-{int(fields[18])}"
    return ""


def address() -> str:
    """Returns the text by which the other ranks of this host find this rank, or ""."""
    return _address_of(os.getpid())


def _is_alive(its_address: str) -> bool:
    """Returns whether the rank with this address runs, and is visible to this one."""
    return bool(its_address) and _address_of(its_address.partition("-")[0]) == its_address


def _file_of(its_address: str) -> Path | None:
    """Returns the file in which the first rank with this address collects totals, or None."""
    for path in Path(f"/proc/{its_address.partition('-')[0]}/fd").iterdir():
        with contextlib.suppress(OSError):
            if os.readlink(path).startswith(f"/memfd:{_NAME.format(its_address)} "):
                return path
    return None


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
        self._expected: dict[str, int] = {}  # the ranks that owe this one totals, by address
        self._file: int | None = None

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
        self._expected.update((its["totals"], rank) for rank, its in here.items() if rank != own)
        if self._expected and self._file is None:
            with contextlib.suppress(AttributeError, OSError):  # Not every system has such files.
                self._file = os.memfd_create(_NAME.format(address()))
        return None

    def publish(self) -> None:
        """Writes the totals that this rank owes. Call it once, at exit."""
        for its_address, totals in self._owed.items():
            line = json.dumps([address(), totals]).encode() + b"\n"
            with contextlib.suppress(OSError):  # That rank may have ended.
                if path := _file_of(its_address):
                    with path.open("ab", buffering=0) as file:
                        file.write(line)

    def _read(self, its_address: str, deadline: float) -> dict[str, int] | None:
        """Returns what a rank has published for this one. It waits while that rank runs."""
        while self._file is not None:
            may_come = _is_alive(its_address) and time.monotonic() < deadline
            *lines, _ = os.pread(self._file, os.fstat(self._file).st_size, 0).split(b"\n")
            found: dict[str, dict[str, int]] = dict(map(json.loads, lines))
            if its_address in found or not may_come:
                return found.get(its_address)
            time.sleep(0.01)
        return None

    def add_to(self, totals: collections.Counter[str]) -> tuple[int, list[int]]:
        """Adds the others' totals. Returns how many it has got, and the ranks that it has not."""
        deadline, missing = time.monotonic() + _PATIENCE, []
        for its_address, rank in self._expected.items():
            if (found := self._read(its_address, deadline)) is None:
                missing.append(rank)
            totals.update(found)
        return len(self._expected) - len(missing), missing
