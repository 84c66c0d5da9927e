"""Reads Tersum's entry in an optimizer's state, which any job may find in a checkpoint.

The entry maps numbers, as strings, to lists of states, each of which names its "rank" and "size".
_feedback/placeholders/ writes it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

State = dict[str, Any]
States = dict[str, list[State]]
KEY, GROUPS = "tersum", "param_groups"
RANK = re.compile(r"rank (\d+) of (\d+)")  # A distributed checkpoint has such keys in the entry.
# Plain PyTorch passes a group's key on to later checkpoints. This count then shows that it is old.
STEPS = "optimizer_steps"


def is_placeholder(value: Any) -> bool:
    """Returns whether `value` is the empty tensor that stands for the entry until it is written."""
    return isinstance(value, Tensor) and "contents" in vars(value)


def is_by_rank(value: Any) -> bool:
    """Returns whether `value` is an entry as a distributed checkpoint holds it."""
    is_filled = isinstance(value, Mapping) and bool(value)
    return is_filled and all(
        RANK.fullmatch(str(key)) and not isinstance(one, (Mapping, Tensor))
        for key, one in value.items()
    )


def _joined(by_rank: Mapping[str, tuple[States]]) -> States:
    """Returns the states that the ranks have put into a distributed checkpoint, each once."""
    found: dict[str, dict[tuple[int, int], State]] = {}
    for (states,) in filter(None, by_rank.values()):
        for key, its in states.items():
            found.setdefault(key, {}).update({(-one["size"], one["rank"]): one for one in its})
    return {key: [its[origin] for origin in sorted(its)] for key, its in found.items()}


def first_group(state: Any) -> Any:
    """Returns the first parameter group of an optimizer's state, or {} if it shows none."""
    groups = state.get(GROUPS)
    return groups[0] if groups and isinstance(groups, list) and isinstance(groups[0], dict) else {}


def states_in(state_dict: Mapping[str, Any], steps: Callable[[], int]) -> Any:
    """Returns Tersum's entry in a state that an optimizer has loaded, or None.

    It returns a Placeholder only if that has never been filled.

    steps: Returns the optimizer's step count after that load.
    """
    saved: Any = state_dict.get(KEY)
    second = first_group(state_dict).get(KEY)
    if by_rank := next(filter(is_by_rank, (second, saved)), None):
        return _joined(by_rank)
    if is_placeholder(saved):
        return saved.contents.states() if saved.contents.is_fixed else saved
    if saved is not None:
        return saved if isinstance(saved, Mapping) else {}  # The format has kept only the tensor.
    return second if second and second.get(STEPS) == steps() else None
