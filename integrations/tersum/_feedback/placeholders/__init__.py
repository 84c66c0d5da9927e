"""Holds the place of Tersum's entry in optimizer.state_dict(), which every training script saves.

The entry is filled only when that state is pickled or copied, because scripts also call
state_dict() in every step to read the learning rate. It maps numbers, as strings, to lists of
states, each of which names its "rank" and "size". PyTorch ignores the extra key, so the checkpoint
also loads without Tersum.

PyTorch keeps only the extra keys of a parameter group, and a script may load its optimizer before
Tersum sees it. So in a file the first group refers to the same residuals, which it holds only once.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import gc
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from ..._entries import GROUPS, KEY, STEPS, State, States, is_placeholder

# It returns a model's states. It is told whether rank 0 should fetch those of the other ranks.
Saver = Callable[[bool], list[State]]


def _reduced(items: Mapping[str, Any]) -> tuple[Any, ...]:
    """Returns a result of __reduce_ex__() that loads as an OrderedDict, without Tersum."""
    return collections.OrderedDict, (), None, None, iter(items.items())


def giving(states: list[State]) -> Saver:
    """Returns a Saver of states that exist already."""
    return lambda _: list(states)


@dataclasses.dataclass
class Contents:
    """What one result of optimizer.state_dict() will hold of Tersum's."""

    savers: Mapping[str, Saver]
    steps: Callable[[], int]  # returns the optimizer's step count
    has_residuals: bool  # The first parameter group must refer to the states.
    is_whole: bool  # All models are replicas, so a file with only the groups is of use.
    is_fixed: bool = False  # The states have been read, and further training does not change them.
    written: States | None = None  # until the first group has been written too

    def states(self, fetches: bool = True) -> States:
        """Returns each model's states, which may block."""
        return {key: save(fetches) for key, save in self.savers.items()}

    def fixed(self) -> Contents:
        """Returns contents with the states of this moment."""
        savers, steps = {key: giving(its) for key, its in self.states().items()}, self.steps()
        return Contents(savers, lambda: steps, self.has_residuals, self.is_whole, is_fixed=True)


class _CopiedGroup(dict[str, Any]):
    """The first group of a deep copy. It gains Tersum's key only in a file or a load."""

    item: dict[str, Any]

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _reduced({**self.item, **self})

    def __copy__(self) -> dict[str, Any]:
        return dict(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> dict[str, Any]:
        """Shows the key, since load_state_dict() copies the groups."""
        return copy.deepcopy({**self.item, **self}, memo)


class _Group(dict[str, Any]):
    """The first parameter group. It gains Tersum's key only in a file."""

    contents: Contents | None = None

    def _written(self, may_fetch: bool) -> dict[str, Any]:
        """Returns the item that repeats what the Placeholder has just become, or none."""
        if (contents := self.contents) is None:
            return {}
        states, contents.written = contents.written, None
        if states is None and may_fetch and contents.is_whole:
            states = contents.states()
        return {KEY: {**states, STEPS: contents.steps()}} if states else {}

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _reduced({**self._written(may_fetch=True), **self})

    def __copy__(self) -> dict[str, Any]:
        return dict(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> dict[str, Any]:
        """Fetches nothing, since load_state_dict() copies the groups."""
        plain = copy.deepcopy(dict(self), memo)
        if not (item := self._written(may_fetch=False)):
            return plain
        group = _CopiedGroup(plain)
        group.item = item
        return group


def _link_group(state: Mapping[str, Any], contents: Contents) -> None:
    """Makes the first group of an optimizer's state refer to `contents`, if that is needed."""
    groups = state.get(GROUPS)
    if contents.has_residuals and groups and isinstance(groups, list):
        groups[0] = _Group(groups[0])
        groups[0].contents = contents


class Placeholder(Tensor):
    """An empty tensor in optimizer.state_dict() that becomes Tersum's states when it is pickled.

    Programs rebuild a state's containers, and copy its tensors. Such a copy of this tensor reads
    the states, and keeps them until it is pickled. Formats that hold only tensors accept it too.
    """

    contents: Contents
    is_original = False  # It lies beside the group that refers to its contents.

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Gives the states to each tensor that is made of this one."""
        result = super().__torch_function__(func, types, args, kwargs)
        if isinstance(result, cls):
            found = (vars(one)["contents"] for one in args if is_placeholder(one))
            if (contents := next(found, None)) is None:
                with torch._C.DisableTorchFunctionSubclass():
                    return result.as_subclass(Tensor)
            is_view = func is Tensor.detach or contents.is_fixed
            result.contents, result.is_original = contents if is_view else contents.fixed(), False
        return result

    def _write(self) -> States:
        """Returns the states, and leaves them for the group that is written next."""
        if self.contents.has_residuals and not self.is_original:
            for holder in gc.get_referrers(self):  # The program has rebuilt the groups too.
                if isinstance(holder, dict) and holder.get(KEY) is self:
                    _link_group(holder, self.contents)
        states = self.contents.states()
        self.contents.written = states if self.contents.has_residuals else None
        return states

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _reduced(self._write())

    def __deepcopy__(self, memo: dict[int, Any]) -> States:
        """Returns the states, which are copies already."""
        return self._write()


def add(state: dict[str, Any], contents: Contents) -> None:
    """Adds a Placeholder for `contents` to an optimizer's state. It reads nothing yet."""
    has_residuals = contents.has_residuals
    empty = torch.empty(0, dtype=torch.uint8, device="cpu")
    made = empty.as_subclass(Placeholder)
    state[KEY], made.contents, made.is_original = made, contents, True
    _link_group(state, contents)
    for key in [one for one in state if has_residuals and one != KEY]:  # It must be written first.
        state[key] = state.pop(key)
