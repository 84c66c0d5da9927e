"""Defines what a front end tells the watch of a loop about its model."""

from __future__ import annotations

import abc
import enum
import functools
from collections.abc import Callable, Collection, Sequence

import torch
from torch import Tensor

from ..._exchange.kept import KeptExchange
from ..._tensors import add_rounded, as_real

# For each of the next applied updates, it has what is to be added to each parameter's gradient.
Owed = list[dict[Tensor, Tensor]]


class Way(enum.Enum):
    """Says how the backward passes of a part are taken back."""

    ROLL_BACK = enum.auto()  # Its last pass is the only one, and is not committed yet.
    LOAD_COPY = enum.auto()
    DROP = enum.auto()  # A rank has had no memory for the copy, so its residuals become zero.

    def undo(self, exchange: KeptExchange) -> None:
        """Takes back the steps of an exchange since its mark. It may be collective."""
        if self is Way.ROLL_BACK:
            exchange.rollback()
        elif self is Way.LOAD_COPY:
            exchange.load_copy()
        else:
            exchange.set_residuals({})


class Parts(abc.ABC):
    """The parts of a model, whose backward passes can be undone separately.

    A part is given by its index, which is the same on all ranks. It is open if it has backward
    passes that were neither marked as used nor undone.
    """

    is_replicated = False  # All ranks have the same gradients after a pass.
    has_optimizer = False  # The front end reports the updates of all parts itself.
    shows_gradients = True  # gradient() returns the real values, and no stand-in.
    ends_with_backward = True  # The framework does not write to the gradients after autograd.

    def __init__(self, parameters: list[list[Tensor]]) -> None:
        """Takes the parameters of each part."""
        self.parameters = parameters

    @abc.abstractmethod
    def exchanges(self, part: int) -> list[KeptExchange]:
        """Returns the part's exchanges."""

    @abc.abstractmethod
    def drop_state(self) -> Owed:
        """Lets all exchanges go on without state, and returns what they owe. Collective.

        Each tensor has the shape of as_real(gradient()), and lacks the loss scale.
        """

    def _all_exchanges(self) -> list[KeptExchange]:
        """Returns the exchanges of all parts."""
        return [one for part in range(len(self.parameters)) for one in self.exchanges(part)]

    def can_drop_state(self) -> bool:
        """Returns whether no compressor defines the update. All ranks must get the same answer."""
        return all(one.can_drop_state for one in self._all_exchanges())

    def _unapplied(self, part: int) -> list[KeptExchange]:
        """Returns the part's exchanges that have state, and have made steps since their mark."""
        return [one for one in self.exchanges(part) if one.is_stateful and one.unapplied]

    def open(self) -> set[int]:
        """Returns the open parts."""
        return {part for part in range(len(self.parameters)) if self._unapplied(part)}

    def passes(self, part: int) -> int:
        """Returns how many backward passes an open part has."""
        return max(one.unapplied for one in self._unapplied(part))

    def weight(self, parameter: Tensor) -> Tensor:
        """Returns this rank's share of a parameter."""
        return parameter

    def gradient(self, parameter: Tensor) -> Tensor | None:
        """Returns this rank's share of a parameter's gradient."""
        return parameter.grad

    def add_to_gradient(self, parameter: Tensor, values: Tensor) -> None:
        """Adds one tensor of drop_state() to a gradient that is not None."""
        gradient = self.gradient(parameter)
        assert gradient is not None
        target = as_real(gradient)
        add_rounded(target, values.to(target.device).reshape(target.shape))

    def loss_scale(self) -> float:
        """Returns the loss scale that the gradients have right after a backward pass."""
        return next(filter(None, (one.loss_scale for one in self._all_exchanges())), 1.0)

    def is_in_flight(self) -> bool:
        """Returns whether a look at a gradient or a weight would wait for other ranks."""
        return False

    def finish(self) -> None:  # noqa: B027
        """Waits for the gradients in flight, if the program cannot tell that from not waiting."""

    def note_applied(self, parts: set[int]) -> None:  # noqa: B027
        """Lets saves include the last pass of these parts, if others share their exchange."""

    def magnitude(self, part: int) -> float | None:
        """Returns the largest magnitude that a pass has left in the part, if it was measured."""
        return None

    def ways(self, part: int, is_whole: bool) -> tuple[bool, bool]:
        """Returns whether this rank could roll an open part back, and whether it has a copy.

        is_whole: Whether all open parts would be undone.
        """
        exchanges = self._unapplied(part)
        return all(one.can_roll_back for one in exchanges), all(one.has_copy for one in exchanges)

    def copies_whole_state(self, is_whole: bool) -> bool:
        """Returns whether Way.LOAD_COPY restores all state, and not only the residuals."""
        return True

    def owe_marked_state(self, weight: float) -> None:
        """Lets drop_state() add `weight` times the residuals from before the open passes."""

        def add(total: bytearray, earlier: bytearray) -> None:
            total_, earlier_ = (torch.frombuffer(b, dtype=torch.float32) for b in (total, earlier))
            total_.add_(earlier_, alpha=weight)

        exchanges = (kept for part in self.open() for kept in self._unapplied(part))
        for exchange in dict.fromkeys(exchanges):
            exchange.owe_marked_state(add)

    def keep_open(self, parts: set[int]) -> None:  # noqa: B027
        """Prepares to undo these parts later. It comes before undo() and begin_pass()."""

    def undo(self, ways: dict[int, Way], is_whole: bool) -> None:
        """Takes back the backward passes of these open parts. Collective."""
        for part, way in sorted(ways.items()):
            for exchange in self._unapplied(part):
                way.undo(exchange)

    def begin_pass(
        self,
        still_open: Collection[int],
        keeps_copy: bool,
        measures: bool,
        is_unapplied: Callable[[Sequence[int]], bool],
    ) -> None:
        """Marks the passes of all other parts than `still_open` as used, before the next pass.

        keeps_copy: Whether several passes in a row can be undone from now on.
        measures: Whether magnitude() is wanted for the next pass.
        is_unapplied: Returns whether a checkpoint is to leave out the last pass of these parts.
        """
        for part in range(len(self.parameters)):
            for exchange in (one for one in self.exchanges(part) if one.is_stateful):
                if part not in still_open:
                    exchange.mark()
                exchange.keeps_copy = keeps_copy
                exchange.is_unapplied = functools.partial(is_unapplied, [part])
