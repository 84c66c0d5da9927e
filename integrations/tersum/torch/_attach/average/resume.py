"""Gives a rank its own weights back, before the first forward pass of a resumed DDP model.

The model's file may have the average, while an optimizer's state has the weights of the rank that
saved it. Those are right only if all ranks have loaded theirs. Otherwise sync() would broadcast
rank 0's own weights in place of the average.
"""

from __future__ import annotations

import collections
import time
from typing import Any

import torch.distributed as dist

from .... import _torch_private
from ...._names import renamed
from ... import _marks, _replicas
from ..._checkpoints import entry
from ..._sync import own
from ..._wrappers import parameters_of

_PATIENCE = 60.0  # seconds. Rank 0 may run its first pass alone.
_POLL = 0.02  # seconds

_models: collections.Counter[str] = collections.Counter()  # how many each group has had
_loads: list[str] = []  # the prefixes of the keys by which this rank has announced its loads


def announce_load(optimizer: Any) -> None:
    """Tells rank 0 at once if an optimizer has loaded this rank's own weights."""
    loaded = parameters_of(optimizer) if entry.loaded and dist.is_initialized() else ()
    states = [state for one in loaded for state in entry.loaded.get(one, ()) if "own" in state]
    if any(
        (one["rank"], one["size"]) == (dist.get_rank(), dist.get_world_size()) for one in states
    ):
        _loads.append(f"tersum/own/{_marks.attempt()}/load/{len(_loads)}")
        _world_store().set(f"{_loads[-1]}/{dist.get_rank()}", "1")


def _world_store() -> Any:
    """Returns the store of the default group."""
    world: Any = dist.group.WORLD
    return _torch_private.store_of(world)


def _have_all(store: Any, keys: list[str]) -> bool:
    """Waits until the other ranks have set `keys`, or have announced rank 0's last load.

    Returns False if one of them lacks its own weights.
    """
    others = range(1, dist.get_world_size())
    announced = [f"{last}/{rank}" for last in _loads[-1:] for rank in others]
    deadline = time.monotonic() + _PATIENCE
    while not store.check(keys):
        if time.monotonic() > deadline or (announced and _world_store().check(announced)):
            return True
        time.sleep(_POLL)
    return b"0" not in store.multi_get(keys)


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
        state = state if _have_all(store, keys) else None
    if state:
        own.load(model.module, [], state)
        model.require_forward_param_sync = False
