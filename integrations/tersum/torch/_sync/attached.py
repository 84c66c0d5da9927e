"""Reads the checkpoints of jobs in which TERSUM_TORCH_SYNC or an adapter has called sync().

Such a job saves one state for each rank. Its key "rounds" has the result of Sync.state_dict(), and
"own" has the rank's own weights, because the model's file has only the average.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.nn import Module

from ... import _entries
from .. import _groups
from .._frameworks import framework_of
from .._gradients.boundary import warn_of_resume


def states_in(saved: Any) -> list[dict[str, Any]]:
    """Returns the ranks' states in a part of such a checkpoint, or [] for anything else."""
    if isinstance(saved, list):
        return [state for item in saved for state in states_in(item)]
    if not isinstance(saved, Mapping):
        return []
    if "rounds" in saved and "own" in saved:
        return [dict(saved)]
    if _entries.GROUPS in saved:  # the state of an optimizer
        return states_in(_entries.states_in(saved, int))
    is_by_model = all(str(key).isdigit() for key in saved)
    return states_in(list(saved.values())) if is_by_model else []


def own_state(states: list[dict[str, Any]], backend: _groups.Backend) -> dict[str, Any] | None:
    """Returns this rank's state among `states`. This is a collective call.

    If any rank lacks its state, it logs a warning and returns None on all ranks. Training then
    continues from the weights that the program has loaded. Raises ValueError if `states` belong
    to several models.
    """
    origin = backend.rank(), backend.size()
    found = [state for state in states if (state["rank"], state["size"]) == origin]
    counts = _groups.all_gather_json(backend, len(found))
    if max(counts) > 1:
        raise ValueError(
            "this checkpoint has the sync() states of several models: pass the list of one model, "
            'such as checkpoint["tersum"]["0"]'
        )
    if min(counts) == 1:
        return found[0]
    if backend.rank() == 0:
        warn_of_resume(f"rank {counts.index(0)} has not loaded its state", "the state of sync()")
    return None


def inner_module(model: Module) -> tuple[str, Module]:
    """Returns the module inside DDP, to which the saved names refer, and its prefix in `model`."""
    for name, module in model.named_modules():
        if framework_of(module).is_replicated:
            return f"{name}.module.".lstrip("."), module.module
    return "", model
