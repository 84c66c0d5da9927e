"""Keeps the residuals that torch.distributed.checkpoint loads before compress() is called."""

from __future__ import annotations

import contextlib
from typing import Any

from ... import _patches
from .._resume import entry
from .._resume.restorer import will_restore
from .._wrappers import parameters_of
from .carrier import DISTRIBUTED_LISTENERS

_undo = contextlib.ExitStack()


def follow_load(*args: Any, **kwargs: Any) -> None:
    """Makes the load that is being planned with these arguments read the residuals too.

    They wait for compress(), and are dropped if their optimizer makes a step without that.
    """
    _undo.close()
    _undo.callback(_patches.SET_STATE.add(DISTRIBUTED_LISTENERS[_patches.SET_STATE]))
    for patch in _patches.LOADED_OPTIMIZER, _patches.SELF_LOADED_OPTIMIZER:
        _undo.callback(patch.add(entry.on_load, only_looks=True))
    _undo.callback(_patches.AFTER_STEP.add(_after_step, only_looks=True))
    DISTRIBUTED_LISTENERS[_patches.LOAD_PLAN](*args, **kwargs)


def _after_step(optimizer: Any, *_: Any) -> None:
    """Drops the residuals that belong to the weights before this step, and stops listening."""
    parameters = parameters_of(optimizer)
    if entry.reloaded.isdisjoint(parameters) or will_restore(parameters):
        return
    entry.take(parameters)
    if not entry.loaded:
        _undo.close()
