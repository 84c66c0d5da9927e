"""Saves and loads what a model owes once it has given up error feedback.

From then until the next update, the residuals wait in the watch of the loop. A state of that time
has them in place of the Source's parts: a flat tensor for each parameter, in fp32 and as bytes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ..._output import Log
from .. import _groups

Parts = dict[str, Tensor]

_MARK = "owed:"  # This part is always there, and the names of the others begin so.


def _watch_of(source: Any) -> Any:
    """Returns the Passes that watches the Source's loop, or None."""
    return getattr(source, "passes", lambda: None)()


def may_owe(source: Any) -> bool:
    """Returns whether the model has given up error feedback. That is the same on all ranks."""
    return (watch := _watch_of(source)) is not None and not watch.has_state


def is_in(parts: Mapping[str, Any]) -> bool:
    """Returns whether read() has returned these parts."""
    return _MARK in parts


def read(source: Any) -> Parts | None:
    """Returns what stands for the Source's parts if it has no state that could be saved now."""
    if not may_owe(source):
        return None
    watch = _watch_of(source)
    owed, names = watch.owed(), watch.names()
    if not (owed or any(one.is_half_submitted or one.is_in_flight for one in source.exchanges())):
        return None
    flat = {one: its.to("cpu", torch.float32, copy=True).flatten() for one, its in owed.items()}
    parts = {_MARK + names[one]: its.view(torch.uint8) for one, its in flat.items()}
    return {_MARK: torch.zeros(1, dtype=torch.uint8, device="cpu"), **parts}


def load(source: Any, states: Sequence[Parts], backends: Sequence[_groups.Backend]) -> bool:
    """Loads results of read(), and returns True, if any rank has one. Collective.

    states: This rank's parts alone, or those of all ranks in their order.
    """
    if not any(_groups.gather(list(backends), any(map(is_in, states)))):
        return False
    source.reset()
    own = states[dist.get_rank(source.group) % len(states)]
    saved = {key.removeprefix(_MARK): own[key] for key in own if key.startswith(_MARK)}
    saved.pop("", None)
    watch, owed = _watch_of(source), dict[Tensor, Tensor]()
    for parameter, name in watch.names().items() if watch is not None else ():
        if name in saved:
            owed[parameter] = saved.pop(name).to("cpu", copy=True).view(torch.float32)
    if saved:
        Log().warning("tersum: saved residuals are dropped: the compressor or the shapes differ")
    if any(_groups.gather(list(backends), bool(owed))):
        watch.load_owed(owed)
    return True
