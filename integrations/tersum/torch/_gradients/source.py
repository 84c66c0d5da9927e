"""Defines Source, the interface through which a Reducer reaches each kind of model."""

from __future__ import annotations

from typing import Any, Protocol

from torch import Tensor

from .exchange import Exchange


class Source(Protocol):
    """The interface of an object that averages the gradients of one kind of model, such as DDP."""

    group: Any  # the ranks whose states make up a checkpoint; None is the default group

    @property
    def steps(self) -> int:
        """The number of backward passes whose gradients have been submitted."""

    def exchanges(self) -> list[Exchange]:
        """Returns the model's current Exchanges, each of which reduces some of its gradients."""

    def statistics(self) -> dict[str, int]:
        """Returns this rank's counts of steps and bytes, as Reducer.statistics() describes them."""

    def scale_residuals(self, factor: float) -> None:
        """Multiplies the residuals by `factor`. Call it on all ranks, between steps."""

    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Returns this rank's state as uint8 tensors by name, and the velocities by name.

        Velocities are the momentum buffers of compressors, and are equal on all ranks.
        """

    def load(self, states: list[dict[str, Tensor]], velocities: dict[str, Tensor], /) -> None:
        """Restores the two results of save(). Call it on all ranks.

        `states` lists the first result of this rank alone, or those of all ranks in rank order.
        """

    def reset(self) -> None:
        """Drops the residuals. Collective."""

    def close(self) -> None:
        """Waits for gradients in flight, and restores the model's own collectives."""
