"""Tells on which hosts a model's ranks run, from the marks in the job's store."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from typing import Any

import torch.distributed as dist

from .... import _torch_private
from ... import _marks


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


def count_hosts(ranks: Collection[int]) -> int:
    """Returns on how many hosts these ranks may run. It is not collective."""
    marks = _marks_of(ranks)
    return len({marks.get(rank, {}).get("host") for rank in ranks}) if marks else 1
