"""Holds the exchanges, counters and compression state of an FSDP1 model or a DeepSpeed engine."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any, Literal, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from ..._output import warn
from .._takeover import Takeover
from .exchange import Exchange
from .pieces import PieceSums
from .saved_bytes import about, warn_of_strays
from .source import NormMeter, Source

_CLIPPING = "clipping"


class ClippingHistory(Protocol):
    """What error feedback records of the clipping that FSDP1 and DeepSpeed do themselves."""

    @property
    def norms(self) -> NormMeter | None:
        """Collects the gradient norms of the present step."""

    def save(self) -> Tensor:
        """Returns the history as a uint8 tensor of fixed size."""

    def load(self, saved: Tensor | None) -> None:
        """Restores what save() returned, or starts afresh if `saved` is None."""


class NoClipping:
    """Stands for the clipping history of a model without error feedback, which records none."""

    norms: NormMeter | None = None

    def save(self) -> Tensor:
        """Returns an empty history as a uint8 tensor, since every stored state has one."""
        numbers = [0, 0, 1, 1, 0, 0, 0, 0, 0]
        return torch.tensor(numbers, dtype=torch.float64, device="cpu").view(torch.uint8)

    def load(self, saved: Tensor | None) -> None:
        """Ignores a saved history."""


class Partitions(Takeover, Source):
    """The Source of an FSDP1 model or a DeepSpeed engine, which holds its gradient exchanges.

    It keeps neither the model nor any parameter alive.
    """

    outside_scale = 1.0  # that of a GradScaler which the framework does not know
    # TERSUM_AUTO sets "pending" if it turns on local accumulation. ZeRO 3 then starts that only
    # after a step in which no rank has accessed its local gradients early, and sets "passed".
    local_trial: Literal["", "pending", "passed"] = ""

    def __init__(self, sums: Sequence[PieceSums], group: dist.ProcessGroup | None) -> None:
        """Stores its arguments, without communication.

        sums: The objects that sum the model's gradients across ranks, each through one exchange.
        group: The process group of all ranks of the model, or None for the default group.
        """
        super().__init__(group)
        self.sums, self._first_step = sums, 0
        self.clipping: ClippingHistory = NoClipping()  # Error feedback replaces it.
        self._is_unfinished: Callable[[], Any] = bool
        self._keeps_sums: Callable[[], Any] = bool

    def accumulate_with(
        self, is_unfinished: Callable[[], Any], keeps_sums: Callable[[], Any]
    ) -> None:
        """Lets accumulation="local" answer the two methods of these names."""
        self._is_unfinished, self._keeps_sums = is_unfinished, keeps_sums

    def is_unfinished(self) -> bool:
        return bool(self._is_unfinished())

    def keeps_sums(self) -> bool:
        return bool(self._keeps_sums())

    def step_counts(self) -> list[int]:
        return [sums.steps for sums in self.sums]

    def note_muon(self, matrices: Set[Any]) -> None:
        for sums in self.sums:
            sums.note_muon(matrices)

    @property
    def steps(self) -> int:
        """The highest number of steps that any of the exchanges has made."""
        return max((one.steps for one in self.sums), default=0)

    def scale_residuals(self, factor: float) -> None:
        """Multiplies the residuals by `factor`. Call it between steps."""
        for one in self.sums:
            one.exchange.scale_residuals(factor)

    def set_loss_scale(self, before: float, now: float) -> None:
        """Follows a scaler that the framework's own scale, which each step reports, lacks."""
        self.outside_scale = now
        if now != before:
            self.scale_residuals(now / before)

    def statistics(self) -> dict[str, int]:
        """Returns the counters of Reducer.statistics()."""
        return self.counters.read(self.steps, self.exchanges())

    def exchanges(self) -> list[Exchange]:
        """Returns the model's exchanges. A DeepSpeed engine has one.

        FSDP1 has one per flat parameter, except that small ones may share one.
        """
        return [one.exchange for one in self.sums]

    @property
    def next_step(self) -> int:
        """The step number that seeds the next step's random draws.

        It counts on from the last set_step() or load(), or from 0 after reset().
        """
        return self._first_step + self.steps

    def set_step(self, step: int) -> None:
        """Sets the step number that seeds the next random draws. Call it between steps."""
        self._first_step += step - self.next_step
        for exchange in self.exchanges():
            exchange.set_step(step)

    def forget_steps(self, count: int) -> None:
        """Lowers `next_step`, after the exchanges have taken back so many steps."""
        self._first_step -= count

    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Returns this rank's state as uint8 tensors by name, and an empty dict of velocities."""
        state = {name: saved for one in self.sums for name, saved in one.save().items()}
        return {**state, _CLIPPING: self.clipping.save()}, {}

    def reset(self) -> None:
        """Drops the residuals and the clipping history, and sets `next_step` to 0. Collective."""
        self.clipping.load(None)
        self._first_step = -self.steps
        for one in self.sums:
            one.reset()

    def load(self, states: Sequence[Mapping[str, Tensor]], _: object = None) -> None:
        """Restores the residuals, step numbers and clipping history. Collective.

        Raises ValueError if the states are of another kind of model, or if they were partitioned
        differently and some are missing. Warns of modules that they lack, which lose their
        residuals.

        states: The first dict that save() returned, either of this rank alone, or of all ranks of a
            job of any size in rank order.
        _: The velocities, which are ignored.
        """
        if not all(_CLIPPING in state for state in states):
            raise ValueError(
                "this state was not saved for a FullyShardedDataParallel or a DeepSpeedEngine with "
                "compress()"
            )
        names = [name for one in self.sums for name in one.names]
        if lost := [name for name in names if f"{name}:pieces" not in states[0]]:
            warn(
                f"tersum: the state has no residuals of {', '.join(lost)}. Wrap the same modules "
                "as the run that saved it.",
                stacklevel=4,
            )
        saved = {key.removesuffix(":residuals"): key for key in states[0] if ":residuals" in key}
        strays = saved.keys() - names
        warn_of_strays([name for name in strays if about(states[0][saved[name]]).has_state])
        for one in self.sums:
            one.load(states)
        loaded_step = max((one.loaded_step for one in self.exchanges()), default=0)
        self._first_step = loaded_step - self.steps
        is_of_all = len(states) == dist.get_world_size(self.group)
        self.clipping.load(states[dist.get_rank(self.group) if is_of_all else 0][_CLIPPING])
