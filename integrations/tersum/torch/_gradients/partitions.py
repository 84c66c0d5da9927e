"""Holds the exchanges, counters and compression state of an FSDP1 model or a DeepSpeed engine."""

from __future__ import annotations

import contextlib
import warnings
import weakref
from collections.abc import Mapping, Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor

from .clipping import Clipping
from .counters import Counters
from .exchange import Exchange
from .pieces import PieceSums
from .weights.delta import Deltas

_CLIPPING = "clipping"
_BEFORE, _ABSENT = "_before_tersum_", ...


class Partitions:
    """The Source of an FSDP1 model or a DeepSpeed engine.

    It keeps neither the model nor any parameter alive.
    """

    def __init__(
        self, sums: Sequence[PieceSums], clipping: Clipping, group: dist.ProcessGroup | None
    ) -> None:
        """Takes as `group` that of all ranks of the model, or None for the default group."""
        self.sums, self.clipping, self.group, self.counters = sums, clipping, group, Counters()
        self.deltas: list[Deltas] = []  # close() closes these too
        self.at_close = contextlib.ExitStack()
        self._first_step = 0
        self._replaced: list[tuple[weakref.ref[Any], str]] = []

    def replace(self, target: Any, **attributes: Any) -> None:
        """Overrides attributes of one of the framework's objects until close()."""
        for name, value in attributes.items():
            # The original is stored on the target, since it may keep the target alive.
            vars(target).setdefault(_BEFORE + name, vars(target).get(name, _ABSENT))
            vars(target)[name] = value
            self._replaced.append((weakref.ref(target), name))

    def close(self) -> None:
        """Restores the attributes that replace() has overridden, and frees the weight copies."""
        self.at_close.close()
        for deltas in self.deltas:
            deltas.close()
        for reference, name in self._replaced:
            if (target := reference()) is not None and _BEFORE + name in vars(target):
                vars(target)[name] = vars(target).pop(_BEFORE + name)
                if vars(target)[name] is _ABSENT:
                    del vars(target)[name]

    @property
    def steps(self) -> int:
        """The highest number of steps that any of the exchanges has made."""
        return max((one.steps for one in self.sums), default=0)

    def follow_clipping(self, longest: float, norm: float | None = None) -> None:
        """Rescales the residuals after the framework has clipped to clipping.limit(longest)."""
        factor = self.clipping.factor_of_residuals(longest, norm)
        if factor != 1:
            self.scale_residuals(factor)

    def scale_residuals(self, factor: float) -> None:
        """Multiplies the residuals by `factor`. Call it between steps."""
        for one in self.sums:
            one.exchange.scale_residuals(factor)

    def statistics(self) -> dict[str, int]:
        """Returns the counters of Reducer.statistics()."""
        return self.counters.read(self.steps, self.exchanges())

    def exchanges(self) -> list[Exchange]:
        """Returns one exchange per flat parameter or run of small ones, or one for an engine."""
        return [one.exchange for one in self.sums]

    @property
    def next_step(self) -> int:
        """The step number that seeds the next step's random draws."""
        return self._first_step + self.steps

    def set_step(self, step: int) -> None:
        """Sets the step number that seeds the next random draws. Call it between steps."""
        self._first_step += step - self.next_step
        for exchange in self.exchanges():
            exchange.set_step(step)

    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Returns this rank's state as uint8 tensors by name, and an empty dict of velocities."""
        state = {name: saved for one in self.sums for name, saved in one.save().items()}
        return {**state, _CLIPPING: self.clipping.save()}, {}

    def reset(self) -> None:
        """Drops the residuals and the clipping history. Collective."""
        self.clipping.load(None)
        for one in self.sums:
            one.reset()

    def load(self, states: Sequence[Mapping[str, Tensor]], _: object = None) -> None:
        """Restores what save() returned on this rank, or on all ranks of a job of any size."""
        if not all(_CLIPPING in state for state in states):
            raise ValueError(
                "this state is not that of a FullyShardedDataParallel or a DeepSpeedEngine with "
                "compress()"
            )
        names = [name for one in self.sums for name in one.names]
        if lost := [name for name in names if f"{name}:pieces" not in states[0]]:
            warnings.warn(
                f"tersum: the state has no residuals of {', '.join(lost)}. Wrap the same modules "
                "as the run that saved it.",
                stacklevel=4,
            )
        for one in self.sums:
            one.load(states)
        is_of_all = len(states) == dist.get_world_size(self.group)
        self.clipping.load(states[dist.get_rank(self.group) if is_of_all else 0][_CLIPPING])
