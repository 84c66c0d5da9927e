"""Keeps Tersum's entry in a loaded optimizer state, until its models take it.

The entry maps the index of a model's first parameter to a list of states.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from ... import _entries, _optimizers
from ..._entries import KEY, States, is_placeholder
from .._gradients.rollback import steps_of
from .._wrappers import parameters_of

State = _entries.State

FORMAT = 2  # the version of a rank's state; version 1 always had the exchanges' bytes

# This holds the states from load_state_dict() until each model's first step takes its own. The key
# is a parameter of the model, since the program may replace the optimizer first.
loaded: dict[Tensor, list[State]] = {}
# These parameters' optimizer has loaded a state since their last step, with our key or not.
reloaded: set[Tensor] = set()
_watches: list[weakref.ref[Optimizer]] = []


def require_known_format(state: State) -> None:
    """Raises ValueError if a newer Tersum has saved this state in a newer format."""
    if state["format"] > FORMAT:
        raise ValueError("this checkpoint was saved by a newer Tersum: update Tersum")


def all_parameters_of(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    """Returns the parameters to whose indices the keys of an entry refer."""
    return [one for optimizer in optimizers for one in parameters_of(optimizer)]


def keep(optimizers: Sequence[Optimizer], saved: States) -> None:
    """Notes that these optimizers have loaded a state, and keeps `saved` for their next step."""
    for index, parameter in enumerate(all_parameters_of(optimizers)):
        reloaded.add(parameter)
        loaded.pop(parameter, None)
        if str(index) in saved:
            loaded[parameter] = saved[str(index)]
    for optimizer in optimizers:
        _optimizers.note(optimizer)  # A copy of an optimizer is not known yet.
    forget_with_optimizers()


def on_load(_: None, optimizer: Optimizer, state_dict: Mapping[str, Any]) -> None:
    """Keeps Tersum's part of the state that an optimizer has loaded, for its models' next step.

    It also notes a load that has no such part. It ignores a state whose placeholder was never
    pickled or copied, and one that has neither Tersum's key nor any per-parameter state.
    """
    saved = _entries.states_in(state_dict, lambda: steps_of([optimizer]))
    drop_from_groups(optimizer)
    if is_placeholder(saved) or (saved is None and not state_dict.get("state")):
        return
    keep([optimizer], saved or {})


def on_set_state(optimizers: Sequence[Optimizer], saved: States | None) -> None:
    """Keeps what set_state_dict() has loaded. None stands for the present residuals, which stay."""
    if saved is None:
        take(all_parameters_of(optimizers))
    else:
        keep(optimizers, saved)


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


def take(parameters: Iterable[Tensor]) -> tuple[list[list[State]], bool]:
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
