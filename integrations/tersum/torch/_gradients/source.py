"""Declares Source, the interface between a framework's gradient code and the rest of Tersum."""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence, Set
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from .._counters import Counters
from .._groups import Backend
from .exchange import Exchange
from .rules import Choice


class Request(NamedTuple):
    """The validated arguments of compress(), from which a framework makes its Source."""

    choice: Choice
    optimizers: Sequence[Any]
    scaler: Any
    clip: float | None
    check_every: int | None
    weights: str
    follow: bool
    accumulation: str


class NormMeter(Protocol):
    """Collects the gradient norms that error feedback needs to correct clipping."""

    def add_sent(self, values: Tensor, weight: float) -> None:
        """Adds `weight` times the squared L2 norm of a local gradient, before it is compressed."""

    def add_arrived(self, values: Tensor, weight: float) -> None:
        """Adds `weight` times the squared L2 norm of a gradient that has been averaged."""


class Source(abc.ABC):
    """Takes the gradients of one model from its framework, and averages them through exchanges.

    It does not keep the model alive.
    """

    group: Any = None  # the ranks whose states make up a checkpoint; None is the default group
    counters: Counters
    outside_backends: Sequence[Backend] = ()  # These reach the model's tensor-parallel ranks.
    overlap: Any = None  # the Overlap that defers optimizer updates, after overlap()
    applied_steps: int | None = None  # `steps` at the last update, if the framework makes that
    local_trial_failed = False  # Every micro-batch is reduced, whatever `accumulation` says.
    listener: Callable[[], Any] = staticmethod(lambda: None)  # a weak reference to its StepListener
    check_pass: Callable[[], None] = staticmethod(lambda: None)  # It may refuse to send gradients.

    def before_pass(self) -> None:
        """Tells the StepListener that all ranks are about to send gradients. Collective."""
        self.check_pass()
        if (listener := self.listener()) is not None:
            listener.before_pass()

    @property
    @abc.abstractmethod
    def steps(self) -> int:
        """The number of backward passes whose gradients have been submitted."""

    def step_counts(self) -> list[int]:
        """Returns that number for each part of the model that counts its own passes."""
        return [self.steps]

    @property
    def next_step(self) -> int | None:
        """The step number for the next random numbers, or None unless the Source keeps that."""
        return None

    def set_step(self, step: int) -> None:
        """Sets the step number that seeds the next random numbers. Call it between steps."""
        for exchange in self.exchanges():
            exchange.set_step(step)

    @abc.abstractmethod
    def exchanges(self) -> list[Exchange]:
        """Returns the model's current Exchanges, each of which reduces some of its gradients."""

    @abc.abstractmethod
    def statistics(self) -> dict[str, int]:
        """Returns this rank's counts of steps and bytes, as Reducer.statistics() describes them."""

    def specs(self) -> list[tuple[Tensor, str | None]] | None:
        """Returns each parameter with its rule's spec, or None if the exchanges match the rules."""
        return None

    def note_muon(self, matrices: Set[Any]) -> None:
        """Notes that Muon updates these parameters: names, or with specs() tensors. Collective."""
        for exchange in self.exchanges():
            exchange.note_muon(matrices)

    def is_unfinished(self) -> bool:
        """Returns whether sums of micro-batches are kept for a step's last backward pass."""
        return False

    def keeps_sums(self) -> bool:
        """Does what is_unfinished() does, with one answer for all ranks. It may be collective."""
        return False

    def wait(self) -> None:  # noqa: B027
        """Blocks until the gradients that are still in flight between two passes have arrived."""

    @abc.abstractmethod
    def close(self) -> None:
        """Waits for gradients in flight, and restores the model's own collectives."""

    # ---- checkpoints, which hold at least the step number ----

    @abc.abstractmethod
    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Returns this rank's state as uint8 tensors by name, and the velocities by name.

        Velocities are the momentum buffers of compressors, and are equal on all ranks.
        """

    @abc.abstractmethod
    def load(self, states: list[dict[str, Tensor]], velocities: dict[str, Tensor], /) -> None:
        """Restores the two results of save(). Call it on all ranks.

        `states` lists the first result of this rank alone, or those of all ranks in rank order.
        """

    @abc.abstractmethod
    def reset(self) -> None:
        """Drops all compressor state. Collective."""

    # ---- what only error feedback calls ----

    def measure(self, norms: NormMeter | None) -> None:  # noqa: B027
        """Makes later backward passes add their gradient norms to `norms`, or stop that for None.

        It has no effect where the framework clips the gradients itself.
        """

    @abc.abstractmethod
    def scale_residuals(self, factor: float) -> None:
        """Multiplies the residuals by `factor`. Call it on all ranks, between steps."""

    @abc.abstractmethod
    def set_loss_scale(self, before: float, now: float) -> None:
        """Reports the scale of the next gradients. Call it on all ranks, between steps.

        `before` is that of the state, which exchanges do not know after a load.
        """
