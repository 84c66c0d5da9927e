"""Keeps DeMo's momenta in its state dict, in the entry that has the residuals of other optimizers.

Up to 2.0.0 they lay in the first trained parameter's state, as a tuple of (rank, size, bytes) under
the key "momenta of rank N".
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from ... import _entries, _patches
from ..._entries import KEY, State, States, is_placeholder
from ..._feedback import placeholders as _placeholders
from ..._feedback.placeholders import Contents, distributed
from .._feedback import fetching
from .._resume import entry, replicas
from .._wrappers import parameters_of
from .momenta import Momenta, state_of

FIRST = "0"  # the key of the momenta in the entry
_OLD_KEY = "momenta of rank "

_momenta: weakref.WeakKeyDictionary[Optimizer, Momenta] = weakref.WeakKeyDictionary()


def follow(optimizer: Optimizer, momenta: Momenta) -> list[Callable[[], object]]:
    """Adds the patches that a DeMo's checkpoints need, and returns what ends them. Collective."""
    _momenta[optimizer] = momenta
    listeners = list(distributed.listeners(add, _on_set_state).items())
    listeners += [(_patches.LOAD_PLAN, _ask_for_old_keys)]
    listeners += [(_patches.EXIT_STATUS, replicas.note_exit)]
    undos = []
    for patch, listener in listeners:
        if patch.can_be_imported:
            own = _patches.uncompiled(lambda *a, _call=listener, **named: _call(*a, **named))
            undos.append(weakref.finalize(optimizer, patch.add(own)))
            undos[-1].atexit = False
    return [*undos, fetching.release_at_end(momenta, momenta.all_gather)]


def _with_keys(optimizers: Sequence[Optimizer]) -> dict[str, Optimizer]:
    """Returns the DeMos among these optimizers, by their keys in a common entry."""
    found, start = {}, 0
    for optimizer in optimizers:
        if optimizer in _momenta:
            found[str(start)] = optimizer
        start += len(parameters_of(optimizer))
    return found


def add(state: dict[str, Any], optimizers: Sequence[Optimizer]) -> None:
    """Adds a Placeholder for the momenta to these optimizers' state, if any of them is a DeMo."""
    savers = {key: _momenta[one].save for key, one in _with_keys(optimizers).items()}
    if savers and is_placeholder(found := state.get(KEY)):
        found.contents.savers = {**found.contents.savers, **savers}  # type: ignore[union-attr]
    elif savers:
        _placeholders.add(state, Contents(savers, int, has_residuals=False, is_whole=True))


def load(optimizer: Optimizer, state_dict: Mapping[str, Any]) -> None:
    """Gives the next step the momenta in a state that `optimizer` has loaded."""
    saved = _entries.states_in(state_dict, int)
    entry.drop_from_groups(optimizer)
    entry.take(parameters_of(optimizer))  # It is no resume for any other part of Tersum.
    if is_placeholder(saved):  # It may be another DeMo's.
        saved = saved.contents.states(fetches=False)
    states = state_dict["state"].values()
    old = [its for one in states for key, its in one.items() if key.startswith(_OLD_KEY)]
    found: list[State] = [state_of(*one) for its in old for one in its if one[0] >= 0]
    found += (saved or {}).get(FIRST, [])
    for state in found:
        entry.require_known_format(state)
    _momenta[optimizer].load(found, has_trained=any(one.get("step") for one in states))


def _on_set_state(optimizers: Sequence[Optimizer], saved: States | None) -> None:
    """Takes the entry that set_state_dict() has kept from the optimizers' load_state_dict()."""
    entry.on_set_state(optimizers, saved)
    for key, optimizer in _with_keys(optimizers).items():
        entry.take(parameters_of(optimizer))
        if saved is None:  # The entry was never filled.
            _momenta[optimizer].cancel_load()
        elif states := saved.get(key):
            _momenta[optimizer].load(states, has_trained=True)


def _ask_for_old_keys(_: Any, state_dict: Any, metadata: Any = None, *__: Any, **___: Any) -> None:
    """Makes a state ask an older folder for this rank's momenta, or for all of other ranks."""
    paths = getattr(metadata, "planner_data", None)
    stored = paths.values() if isinstance(paths, Mapping) else ()
    old = [one for one in stored if isinstance(one, tuple) and str(one[-1]).startswith(_OLD_KEY)]
    is_same_job = dist.is_initialized() and len({one[-1] for one in old}) == dist.get_world_size()
    for *place, key in old:
        holder = distributed.holder_at(state_dict, tuple(place))
        if holder is not None and not (is_same_job and key != f"{_OLD_KEY}{dist.get_rank()}"):
            holder[key] = ()
