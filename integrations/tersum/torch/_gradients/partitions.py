"""Holds the exchanges, counters and compression state of an FSDP1 model or a DeepSpeed engine."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Literal

import torch.distributed as dist
from torch import Tensor

from ..._output import warn
from .._takeover import Takeover
from .clipping import Clipping
from .exchange import Exchange, about, warn_of_strays
from .pieces import PieceSums

_CLIPPING = "clipping"


class Partitions(Takeover):
    """Holds the gradient exchanges and clipping state of an FSDP1 model or a DeepSpeed engine.

    It is the Source behind their Reducer, and keeps neither the model nor any parameter alive.
    """

    outside_scale = 1.0  # that of a GradScaler which the framework does not know
    # TERSUM_AUTO sets "pending" if it turns on local accumulation. ZeRO 3 then starts that only
    # after a step in which no rank has accessed its local gradients early, and sets "passed".
    local_trial: Literal["", "pending", "passed"] = ""

    def __init__(
        self, sums: Sequence[PieceSums], clipping: Clipping, group: dist.ProcessGroup | None
    ) -> None:
        """Stores its arguments, without communication.

        sums: The objects that sum the model's gradients across ranks, each through one exchange.
        clipping: Adjusts gradient clipping for error feedback.
        group: The process group of all ranks of the model, or None for the default group.
        """
        super().__init__(group)
        self.sums, self.clipping, self._first_step = sums, clipping, 0
        self.applied_steps: int | None = None  # `steps` at DeepSpeed's last optimizer step
        self.is_unfinished: Callable[[], bool] = bool  # whether sums of micro-batches are kept
        self.keeps_sums: Callable[[], bool] = bool  # the same for all ranks, maybe by a vote
        self.before_reduction: Callable[[], None] = lambda: None  # of all ranks, under FSDP1
        self.watch_passes: Callable[[], None] = lambda: None  # starts the rule for DeepSpeed's loop
        self.note_rewrite: Callable[[bool], None] = lambda _: None  # around FSDP1's clipping

    @property
    def steps(self) -> int:
        """The highest number of steps that any of the exchanges has made."""
        return max((one.steps for one in self.sums), default=0)

    def follow_clipping(self, max_norm: float, norm: float | None = None) -> None:
        """Records how much this step was clipped, and scales the residuals down if that is needed.

        Call it after the framework has clipped the gradients to clipping.limit(max_norm).

        max_norm: The norm to which the user clips.
        norm: The total gradient norm that the framework has computed, if it reports one.
        """
        factor = self.clipping.factor_of_residuals(max_norm, norm)
        if factor != 1:
            self.scale_residuals(factor)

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
