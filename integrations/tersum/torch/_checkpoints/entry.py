"""Writes and reads Tersum's entry in optimizer.state_dict(), which every training script saves.

The entry is filled only when that state is pickled or copied, because scripts also call
state_dict() in every step to read the learning rate. It maps the index of a model's first parameter
to a list of states. PyTorch ignores the extra key, so the checkpoint also loads without Tersum.

PyTorch keeps only the extra keys of a parameter group, and a script may load its optimizer before
Tersum sees it. So the first group refers to the same residuals, which a file holds only once.
"""

from __future__ import annotations

import collections
import copy
import traceback
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from ... import _optimizers
from .._gradients.rollback import steps_of
from .._wrappers import parameters_of

State = dict[str, Any]

KEY = "tersum"
# Plain PyTorch passes a group's key on to later checkpoints. This count then shows that it is old.
_STEPS = "optimizer_steps"

# This holds the states from load_state_dict() until each model's first step takes its own. The key
# is a parameter of the model, since the program may replace the optimizer first.
loaded: dict[torch.Tensor, list[State]] = {}
# These parameters' optimizer has loaded a state since their last step, with our key or not.
reloaded: set[torch.Tensor] = set()
lost_keys: list[bool] = []  # not empty once a state has been loaded in a way that drops our key
_watches: list[weakref.ref[Optimizer]] = []


def _reduced(items: Mapping[str, Any]) -> tuple[Any, ...]:
    """Returns a result of __reduce_ex__() that loads as an OrderedDict, without Tersum."""
    return collections.OrderedDict, (), None, None, iter(items.items())


class _Entry(dict[str, Any]):
    """A placeholder in optimizer.state_dict() that becomes Tersum's states when pickled or copied.

    Until then it is empty, so that torch.distributed.checkpoint neither saves nor expects it.
    """

    savers: Mapping[str, Callable[[], list[State]]] = {}
    written: dict[str, list[State]] | None = None  # until the _GroupEntry has been written too

    def states(self) -> dict[str, list[State]]:
        """Fetches each model's states, which may block."""
        return {key: save() for key, save in self.savers.items()}

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        """Pickles the states."""
        self.written = self.states()
        return _reduced(self.written)


class _GroupEntry(dict[str, Any]):
    """A placeholder in the first parameter group that repeats what the _Entry has just become.

    It stays empty if only the groups are copied, as load_state_dict() does.
    """

    entry = _Entry()
    steps: Callable[[], int] = int
    is_whole = False  # A file without the _Entry is still of use, since all ranks have one model.

    def _items(self, may_fetch: bool) -> dict[str, Any]:
        """Returns what this placeholder becomes."""
        states, self.entry.written = self.entry.written, None
        if states is None and may_fetch:
            states = self.entry.states()
        return {**states, _STEPS: self.steps()} if states else {}

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        """Pickles references to the states."""
        return _reduced(self._items(self.is_whole))

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Returns references to the copies of the states."""
        return copy.deepcopy(collections.OrderedDict(self._items(False)), memo)


def add(
    state: dict[str, Any],
    optimizer: Optimizer,
    savers: Mapping[str, Callable[[], list[State]]],
    has_residuals: bool,
    is_whole: bool,
) -> None:
    """Adds the placeholders to `state`, the result of optimizer.state_dict(), if they are needed.

    savers: By key, what returns a model's states. States that were loaded and are still waiting for
        their model take their place.
    has_residuals: Whether the first parameter group must refer to the states.
    is_whole: Whether all of these models are replicas.
    """
    indexed = enumerate(parameters_of(optimizer) if loaded else ())
    waiting = {str(index): loaded[one] for index, one in indexed if one in loaded}
    entry = _Entry()
    entry.savers = {**savers, **{key: states.copy for key, states in waiting.items()}}
    if not entry.savers:
        return
    state[KEY] = entry
    if has_residuals or any("exchange" in one for states in waiting.values() for one in states):
        reference = weakref.ref(optimizer)
        second = state["param_groups"][0][KEY] = _GroupEntry()
        second.entry, second.is_whole = entry, is_whole
        second.steps = lambda: steps_of(filter(None, [reference()]))
        for key in [one for one in state if one != KEY]:  # The _Entry must be written first.
            state[key] = state.pop(key)


def _states_in(state_dict: Mapping[str, Any], optimizer: Optimizer) -> Any:
    """Returns Tersum's entry in a state that `optimizer` has loaded, or None."""
    if KEY in state_dict:
        return state_dict[KEY]
    second = state_dict["param_groups"][0].get(KEY)
    if isinstance(second, _GroupEntry):
        return None
    return second if second and second.get(_STEPS) == steps_of([optimizer]) else None


def on_load(_: None, optimizer: Optimizer, state_dict: Mapping[str, Any]) -> None:
    """Keeps Tersum's part of the state that an optimizer has loaded, for its models' next step.

    It also notes a load that has no such part. It ignores a state whose placeholder was never
    pickled or copied, and one that has neither Tersum's key nor any per-parameter state.
    """
    saved = _states_in(state_dict, optimizer)
    drop_from_groups(optimizer)
    if isinstance(saved, _Entry) or (saved is None and not state_dict.get("state")):
        return
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    if any(name.startswith("torch.distributed.checkpoint") for name in callers):
        lost_keys[:] = [True]
    for index, parameter in enumerate(parameters_of(optimizer)):
        reloaded.add(parameter)
        loaded.pop(parameter, None)
        if saved and str(index) in saved:
            loaded[parameter] = saved[str(index)]
    _optimizers.note(optimizer)  # A copy of an optimizer is not known yet.
    forget_with_optimizers()


def adopt(optimizer: Optimizer) -> None:
    """Does what on_load() does, for an optimizer that may have loaded a state unseen."""
    on_load(None, optimizer, {"state": optimizer.state, "param_groups": optimizer.param_groups})


def is_in_groups(optimizer: Optimizer) -> bool:
    """Returns whether the optimizer has loaded residuals that on_load() has not seen."""
    return any(group.get(KEY) for group in optimizer.param_groups)


def drop_from_groups(optimizer: Optimizer) -> None:
    """Removes the key that PyTorch has kept in the optimizer's parameter groups."""
    for group in optimizer.param_groups:
        group.pop(KEY, None)


def take(parameters: Iterable[torch.Tensor]) -> tuple[list[list[State]], bool]:
    """Forgets what was loaded for these parameters. Returns its states, and whether there was any.

    So a load counts once, and a later wrapper of these parameters does not resume a second time.
    """
    if not (loaded or reloaded):
        return [], False
    parameters = list(parameters)
    has_loaded = not reloaded.isdisjoint(parameters)
    reloaded.difference_update(parameters)
    return [loaded.pop(one) for one in parameters if one in loaded], has_loaded


def forget_with_optimizers(*_: object) -> None:
    """Lets go of the loaded parameters that no optimizer has, now and whenever one is freed."""
    holders = _optimizers.optimizers_of(reloaded, _optimizers.living())
    reloaded.intersection_update(one for its in holders for one in parameters_of(its))
    for parameter in loaded.keys() - reloaded:
        del loaded[parameter]
    _watches[:] = [weakref.ref(one, forget_with_optimizers) for one in holders]
