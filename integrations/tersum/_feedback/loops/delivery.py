"""Adds what an exchange still owed when it dropped its state to gradients that are applied."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterable
from typing import Any

from torch import Tensor

from .evidence import is_empty
from .parts import Parts

_MOST_PASSES = 16  # If no optimizer has stepped after so many passes, the program updates by hand.


class Delivery:
    """Holds what is owed, until an update has applied it.

    An optimizer gets it just before its step, so after clipping. A parameter that is updated by
    hand gets it at the end of a backward pass.
    """

    def __init__(
        self,
        parts: Parts,
        with_optimizer: Collection[int],
        receiver: weakref.ref[Any] | None,
        factor: float,
    ) -> None:
        """Drops the state of the model's exchanges. Collective.

        with_optimizer: The parts that an optimizer has.
        receiver: If given, the steps of other optimizers get nothing while this one lives.
        factor: The program has multiplied the last gradients by this before the optimizer step.
        """
        self._parts, self._receiver = parts, receiver
        # One update gets all, which adds up to the same, so that no later checkpoint lacks any.
        owed: dict[Tensor, Tensor] = {}
        for update in parts.drop_state():
            for parameter, values in update.items():
                owed[parameter] = owed[parameter] + values if parameter in owed else values
        self._owed = {parameter: values for parameter, values in owed.items() if values.any()}
        self._with_optimizer = {one for part in with_optimizer for one in parts.parameters[part]}
        for param in self._with_optimizer & self._owed.keys() if factor != 1 else ():
            self._owed[param] = self._owed[param] * factor
        self._due: set[Tensor] = set()  # Their gradients come from an exchanged pass.
        self._added: set[Tensor] = set()  # Their gradients have got it for a step that has begun.
        self._passes = 0  # since the last step

    @property
    def is_done(self) -> bool:
        """Whether nothing is owed any more."""
        return not self._owed

    def unapplied(self) -> dict[Tensor, Tensor]:
        """Returns what no update has begun to apply, by parameter. Any thread may call it."""
        return {one: its for one, its in list(self._owed.items()) if one not in self._added}

    def replace(self, owed: dict[Tensor, Tensor]) -> None:
        """Owes an earlier result of unapplied() in place of all else."""
        self._owed = owed

    def begin_pass(self) -> None:
        """Notes a backward pass whose gradients are exchanged."""
        self._due, self._added = {one for one in self._owed if one.requires_grad}, set()
        self._passes += 1

    def before_backward(self) -> None:
        """Keeps a step from getting anything if the exchanged gradients have been cleared."""
        gradients = map(self._parts.gradient, self._due)
        if not self._parts.is_in_flight() and all(map(is_empty, gradients)):
            self._due = set()

    def _add(self, parameters: Iterable[Tensor], scale: float) -> None:
        """Adds what is owed, times `scale`, to the gradients of these parameters."""
        if due := self._due.intersection(parameters):
            self._parts.finish()
        for parameter in () if self._parts.is_in_flight() else due:
            if (gradient := self._parts.gradient(parameter)) is not None and not gradient.is_sparse:
                self._parts.add_to_gradient(parameter, self._owed[parameter] * scale)
                self._due.remove(parameter)
                self._added.add(parameter)

    def _settle(self, parameters: Iterable[Tensor]) -> None:
        """Forgets what has been added to the gradients of these parameters."""
        for parameter in self._added.intersection(parameters):
            self._added.remove(parameter)
            del self._owed[parameter]

    def after_pass(self) -> None:
        """Delivers to the parameters that no optimizer is expected to update."""
        by_hand = self._due - self._with_optimizer if self._passes <= _MOST_PASSES else self._due
        if by_hand := set(by_hand):
            self._add(by_hand, self._parts.loss_scale())
            self._settle(by_hand)

    def before_update(self, optimizer: Any, held: list[Tensor], scale: float) -> None:
        """Adds to the gradients that a step is about to apply, and which have this loss scale."""
        receiver = self._receiver and self._receiver()
        if receiver is None or receiver is optimizer:
            self._add(held, scale)

    def after_update(self, held: list[Tensor]) -> None:
        """Notes that a step has applied the gradients of these parameters."""
        self._passes *= self._added.isdisjoint(held)
        self._settle(held)
