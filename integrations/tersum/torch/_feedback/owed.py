"""Saves and loads what a model owes once it has given up error feedback.

From then until the next update, the residuals wait in the watch of the loop. A state of that time
has them in place of the Source's parts: a flat tensor for each parameter, in fp32 and as bytes.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from .. import _groups
from .._gradients.state import OWED, Parts, drop_owed
from .passes import Passes


def read(watch: Passes | None) -> Parts | None:
    """Returns what stands for the Source's parts if it has no state that could be saved now."""
    if watch is None or watch.has_state:
        return None
    owed, names, exchanges = watch.owed(), watch.names(), watch.source.exchanges()
    if not (owed or any(one.is_half_submitted or one.is_in_flight for one in exchanges)):
        return None
    flat = {one: its.to("cpu", torch.float32, copy=True).flatten() for one, its in owed.items()}
    parts = {OWED + names[one]: its.view(torch.uint8) for one, its in flat.items()}
    return {OWED: torch.zeros(1, dtype=torch.uint8, device="cpu"), **parts}


def load(watch: Passes | None, saved: Parts, backends: Sequence[_groups.Backend]) -> None:
    """Loads this rank's result of read(), whose keys have lost their prefix. Collective."""
    owed = dict[Tensor, Tensor]()
    for parameter, name in watch.names().items() if watch is not None else ():
        if name in saved:
            owed[parameter] = saved.pop(name).to("cpu", copy=True).view(torch.float32)
    drop_owed(saved, backends)
    if any(_groups.gather(list(backends), bool(owed))) and watch is not None:
        watch.load_owed(owed)
