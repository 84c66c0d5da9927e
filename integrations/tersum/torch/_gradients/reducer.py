"""Defines Reducer, the object that compress() returns."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from .._counters import Counters
from .source import Source


class Control(Protocol):
    """Does the work of a Reducer, which describes the members. It is a StepListener, or a job's."""

    @property
    def model(self) -> Callable[[], Any]: ...
    @property
    def source(self) -> Source: ...
    @property
    def has_state(self) -> bool: ...
    def statistics(self) -> dict[str, int]: ...
    def state_dict(self, all_ranks: bool, has_fixed_keys: bool) -> dict[str, Any]: ...
    def load_state_dict(self, state: Any) -> None: ...
    def get_step(self) -> int: ...
    def set_step(self, step: int) -> None: ...
    def close(self) -> dict[str, int]: ...


class Reducer:
    """Controls the gradient compression of one model. compress() creates and returns it.

    It has state_dict() and load_state_dict(), so torch.distributed.checkpoint can save and load it
    directly. The model keeps the reducer alive, and the reducer does not keep the model alive.

    Example:

        reducer = tersum.torch.compress(model, "preset:small")
        dcp.save({"model": model, "tersum": reducer}, checkpoint_id="checkpoint")
    """

    def __init__(self, control: Control, weight_counters: Counters | None = None) -> None:
        """Programs call compress() instead."""
        self._control = control
        self._counters = weight_counters  # only of a sharded model
        self._is_attached = False  # True if the launcher or an adapter has made it
        self._last_counters: dict[str, int] | None = None  # set by close()

    @property
    def _source(self) -> Source:
        """The object that takes the model's gradients. Raises ValueError after close()."""
        return self._control.source

    def statistics(self) -> dict[str, int]:
        """Returns a dict of this rank's counters, after waiting for gradients in flight.

        steps: The number of backward passes whose gradients were exchanged.
        sent_bytes: The bytes of gradients and sharded weights that this rank has sent, compressed
            or not.
        dense_bytes: The bytes that it would have sent without compress().
        bypassed_bytes: The part of both that bypassed compression, such as sparse gradients.
        link_sent_bytes, link_dense_bytes: The parts of both that go to other hosts. Compare these
            if hosts have several ranks, because gradients are summed uncompressed inside a host.
        slices, overdrawn_slices: The number of pieces in which the gradients were sent, and of
            those that exceeded the scheduler's limit of bytes in flight.

        After close() it returns the final values.

        Example:

            counters = reducer.statistics()
            print(counters["sent_bytes"] / counters["dense_bytes"])
        """
        return dict(self._last_counters or self._control.statistics())

    def state_dict(self, all_ranks: bool = False) -> dict[str, Any]:
        """Returns the compression state, such as residuals, for a checkpoint.

        Call it on all ranks, between steps. Each rank has a different state, so save those of all
        ranks, as torch.distributed.checkpoint does. Inside a step it returns the state of the last
        applied update.

        all_ranks: If True, every rank gets the state of all ranks, so that one file is enough.

        Raises ValueError if the reducer is closed.

        Example:

            state = reducer.state_dict(all_ranks=True)
            if dist.get_rank() == 0:
                torch.save(state, "tersum.pt")
        """
        return self._control.state_dict(all_ranks, has_fixed_keys=True)

    def load_state_dict(self, state: Any) -> None:
        """Restores what state_dict() returned, matching parameters by name.

        Call it on all ranks. If any rank's state lacks its residuals, all drop theirs and go on.

        state: This rank's state, the result of state_dict(all_ranks=True), or a list of the states
            of all ranks. The last two can also be loaded at a different world size.

        Raises ValueError if the reducer is closed, or if `state` is not such a state.

        Example:

            reducer.load_state_dict(torch.load("tersum.pt"))
        """
        self._control.load_state_dict(state)

    def close(self) -> None:
        """Ends compression and drops the residuals. Call it on all ranks, between steps.

        The model gets its own collectives back, and compress() may be called again. A second call
        does nothing. Raises RuntimeError while accumulation="local" keeps sums of micro-batches.

        Example:

            reducer.close()
            reducer = tersum.torch.compress(model, "preset:small")
        """
        if self._last_counters is None:
            self._last_counters = self._control.close()

    @property
    def is_closed(self) -> bool:
        """Whether close() has been called."""
        return self._last_counters is not None

    @property
    def has_state(self) -> bool:
        """Whether a compressor keeps state, such as residuals, that state_dict() must save.

        If not, as with preset:lean, saving `step` is enough. On a closed reducer it may raise
        ValueError.
        """
        return self._control.has_state

    @property
    def step(self) -> int:
        """The step number that seeds the compressors' next random draws.

        To resume a run, set it on all ranks, between steps. Raises ValueError if the value is not a
        non-negative int, or if the reducer is closed.

        Example:

            checkpoint["step"] = reducer.step    # when saving
            reducer.step = checkpoint["step"]    # when resuming
        """
        return self._control.get_step()

    @step.setter
    def step(self, step: int) -> None:
        """Sets the step number that seeds the next random draws. Call it on all ranks.

        An earlier reload of model and optimizer without residuals then changes neither these nor
        this number. Raises ValueError for a closed reducer, or unless `step` is a non-negative int.
        """
        if not isinstance(step, int) or step < 0:
            raise ValueError(f"step must be a non-negative int, but got {step!r}")
        self._control.set_step(step)
