"""Keeps Tersum's entry in the folders of torch.distributed.checkpoint.

That package saves one value for each key, and loads only the keys that a fresh state has. So a save
gives each rank's entry a key of its own, and a load asks for those keys that the folder has. No
state shows them otherwise, so any folder opens with and without Tersum.
"""

from __future__ import annotations

import copy
import functools
import threading
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from ... import _patches
from ..._entries import (
    GROUPS,
    KEY,
    RANK,
    States,
    first_group,
    is_by_rank,
    is_placeholder,
    states_in,
)
from .. import loops as _loops

Path = tuple[str | int, ...]
AddEntry = Callable[[dict[str, Any], Sequence[Optimizer]], None]
Keep = Callable[[Sequence[Optimizer], States | None], None]

_loading = threading.local()  # `is_active` inside set_state_dict(), which calls get_state_dict()


class _Item(str):
    """One rank's states. Staging leaves a string alone, and a folder holds it as one value."""

    __slots__ = ("states",)
    states: States

    def __deepcopy__(self, memo: dict[int, Any]) -> _Item:
        return self

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return tuple, ([self.states],)


def _own_key() -> str:
    """Returns the key of this rank's states."""
    rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    return f"rank {rank} of {size}"


def _is_filled(value: Any) -> bool:
    """Returns whether `value` is an entry that a copy or a file has filled."""
    if not (isinstance(value, Mapping) and value and all(str(key).isdigit() for key in value)):
        return False
    if not all(isinstance(states, list) for states in value.values()):
        return False
    return all(isinstance(one, Mapping) and "rank" in one for its in value.values() for one in its)


def _with_own_key(state: Mapping[str, Any], states: States) -> dict[str, Any]:
    """Returns a copy of an optimizer's state that has `states` under this rank's key.

    That lies in the first group if there is one, since dcp.load() drops new keys at the top.
    """
    item = _Item()
    item.states = states
    made, own = {key: one for key, one in state.items() if key != KEY}, {KEY: {_own_key(): item}}
    if group := first_group(state):
        return {**made, GROUPS: [{**group, **own}, *state[GROUPS][1:]]}
    return {**made, **own}


def _by_rank(value: Any) -> Any:
    """Returns a state with this rank's keys in place of all entries. It copies what it changes."""
    if isinstance(value, Mapping):
        if is_placeholder(found := value.get(KEY)):
            return _with_own_key(value, found.contents.states(fetches=False))  # type: ignore[union-attr]
        if _is_filled(found):
            return _with_own_key(value, found)  # type: ignore[arg-type]
    elif not isinstance(value, list):
        return value
    items = value.items() if isinstance(value, Mapping) else enumerate(value)
    changed = {key: new for key, one in items if (new := _by_rank(one)) is not one}
    if not changed:
        return value
    made: Any = dict(value) if isinstance(value, Mapping) else copy.copy(value)
    for key, new in changed.items():
        made[key] = new
    return made


def _on_save(original: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Reads this rank's states when a save begins, before another thread or process gets it."""
    return _by_rank(original(*arguments, **keywords))


def _on_plan(
    original: Callable[..., Any], planner: Any, state_dict: Any, *more: Any, **named: Any
) -> Any:
    """Does what _on_save() does, for callers that go to the planner directly."""
    return original(planner, _by_rank(state_dict), *more, **named)


def _clear(value: Any, path: Path, stored: Mapping[str, Any]) -> None:
    """Removes in place all of Tersum's keys that the folder lacks. `value` lies at `path`."""
    if isinstance(value, MutableMapping):
        if is_placeholder(found := value.get(KEY)) or _is_filled(found):
            value[KEY] = {}
            first_group(value).pop(KEY, None)
        elif is_by_rank(found):
            prefix = ".".join(map(str, (*path, KEY)))
            value[KEY] = {
                key: one for key, one in value[KEY].items() if f"{prefix}.{key}" in stored
            }
    if isinstance(value, (Mapping, list)):
        for key, one in value.items() if isinstance(value, Mapping) else enumerate(value):
            _clear(one, (*path, key), stored)


def holder_at(state: Any, path: Path) -> Any:
    """Returns the dict at `path` in a state, or None if the program does not load that part."""
    for step in path:
        if isinstance(state, Mapping):
            state = next((one for key, one in state.items() if str(key) == step), None)
        elif isinstance(state, list) and isinstance(step, int) and step < len(state):
            state = state[step]
        else:
            return None
    return state if isinstance(state, MutableMapping) else None


def _on_load(_: Any, state_dict: Any, metadata: Any = None, *__: Any, **___: Any) -> None:
    """Makes a state ask for this rank's entry, or for all if the folder is of other ranks."""
    _clear(state_dict, (), getattr(metadata, "state_dict_metadata", {}))
    paths = getattr(metadata, "planner_data", None)
    found: dict[Path, list[str]] = {}
    for path in paths.values() if isinstance(paths, Mapping) else ():
        is_ours = isinstance(path, tuple) and path[-2:-1] == (KEY,)
        if is_ours and RANK.fullmatch(str(path[-1])):
            found.setdefault(path[:-2], []).append(path[-1])
    for path, keys in found.items():
        holder = holder_at(state_dict, path)
        if holder is not None and not holder.get(KEY):
            holder[KEY] = dict.fromkeys([_own_key()] if _own_key() in keys else keys)


def _on_get_state(
    add_entry: AddEntry, original: Callable[..., Any], model: Any, optimizers: Any, *more: Any
) -> Any:
    """Adds the entry to what get_state_dict() makes of the optimizers' states, in any layout."""
    _loops.look_now()  # That function may make a step with zeros, which applies no pass.
    state = original(model, optimizers, *more)
    if state and not getattr(_loading, "is_active", False):
        add_entry(state, optimizers)
    return state


def _on_set_state(
    keep: Keep, original: Callable[..., Any], model: Any, optimizers: Any, state: Any, *more: Any
) -> None:
    """Keeps the entry that set_state_dict() would drop, or would treat as the optimizers' own."""
    rest = {key: one for key, one in state.items() if key != KEY}
    group = first_group(state)
    has_entry = KEY in state or is_by_rank(group.get(KEY))
    if has_entry and KEY in group:
        rest[GROUPS] = [{key: one for key, one in group.items() if key != KEY}, *state[GROUPS][1:]]
    _loading.is_active = True
    try:
        original(model, optimizers, rest, *more)
    finally:
        _loading.is_active = False
    if has_entry:
        saved = states_in(state, int)
        keep(optimizers, None if is_placeholder(saved) else saved)


def listeners(add_entry: AddEntry, keep: Keep) -> dict[_patches.Patch, Callable[..., Any]]:
    """Returns the listeners that a front end with state adds to these patches.

    add_entry: Adds the Placeholder to a result of get_state_dict() for these optimizers.
    keep: Gets the optimizers and the entry that set_state_dict() has loaded. That is None if it has
        never been filled, and empty if the folder had none.
    """
    return {
        _patches.COLLECTIVE_SAVE: _on_save,
        _patches.SAVE_PLAN: _on_plan,
        _patches.LOAD_PLAN: _on_load,
        _patches.GET_STATE: functools.partial(_on_get_state, add_entry),
        _patches.SET_STATE: functools.partial(_on_set_state, keep),
    }
