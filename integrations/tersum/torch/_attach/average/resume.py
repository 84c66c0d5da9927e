"""Gives a rank its own weights back, before the first forward pass of a resumed DDP model.

The model's file may have the average, while an optimizer's state has the weights of the rank that
saved it. Those are right only if all ranks have loaded theirs. Otherwise sync() would broadcast
rank 0's own weights in place of the average.
"""

from __future__ import annotations

import collections
import contextlib
import datetime
from typing import Any

import torch.distributed as dist

from .... import _torch_private
from ...._names import renamed
from ... import _marks, _replicas
from ..._sync import own

_PATIENCE = datetime.timedelta(seconds=60)  # Rank 0 may run its first pass alone.

_models: collections.Counter[str] = collections.Counter()  # how many each group has had


def _differs(module: Any, state: dict[str, Any]) -> bool:
    """Returns whether a result of own.save() has other parameters than the module."""
    named = dict(module.named_parameters())
    saved = renamed(state["weights"], named).items()
    return any(not _replicas.are_equal(one, named[name]) for name, one in saved if name in named)


def load_own_weights(model: Any, state: dict[str, Any] | None) -> None:
    """Loads a result of own.save(), if there is one. Call it once on all ranks of the DDP model.

    Rank 0 waits for the others' calls if that would change its weights, and skips the load if any
    of them has no state. After a load, DDP's next broadcast of buffers is skipped.
    """
    group = model.process_group
    _models[group.group_name] += 1
    store = _torch_private.store_of(group)
    prefix = f"tersum/own/{_marks.attempt()}/{_models[group.group_name]}"
    if group.rank() != 0:
        store.set(f"{prefix}/{group.rank()}", "1" if state else "0")
    elif state and group.size() > 1 and _differs(model.module, state):
        keys = [f"{prefix}/{rank}" for rank in range(1, group.size())]
        with contextlib.suppress(dist.DistError):
            store.wait(keys, _PATIENCE)
            state = None if b"0" in store.multi_get(keys) else state
    if state:
        own.load(model.module, [], state)
        model.require_forward_param_sync = False
