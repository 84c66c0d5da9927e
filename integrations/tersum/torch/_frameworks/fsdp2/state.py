"""Connects error feedback to a model of fully_shard()."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

from torch import Tensor

from .... import _patches
from ...._exchange.kept import KeptExchange
from ...._feedback.loops import Owed, Way
from ... import _groups
from ..._feedback.listener import Feedback
from ..._feedback.parts import SourceParts, joined
from .gradients import Shards


class ModuleParts(SourceParts):
    """The parts of a fully_shard() model, which are its modules that exchange gradients."""

    def __init__(self, source: Any) -> None:
        """Reads the modules from the Source."""
        modules = [one for one in source._modules if one.stages]
        super().__init__(source, [one.unit.parameters() for one in modules])
        self._stages = [one.stages for one in modules]
        self._places = {
            parameter: (module.unit, index)
            for module, parameters in zip(modules, self.parameters, strict=True)
            for index, parameter in enumerate(parameters)
        }

    def exchanges(self, part: int) -> list[KeptExchange]:
        """Returns the exchanges of the module's collectives."""
        return [one.kept for stage in self._stages[part] for one in stage.exchanges()]

    def undo(self, ways: dict[int, Way], is_whole: bool) -> None:
        """Does what Parts does, and restores the results that wait for a later gradient."""
        self.source._settled_stages()
        super().undo(ways, is_whole)
        for part, way in ways.items():
            for stage in self._stages[part]:
                stage._pending, stage._carried = ({}, {}) if way is Way.DROP else stage.marked

    def begin_pass(
        self,
        still_open: Collection[int],
        keeps_copy: bool,
        measures: bool,
        is_unapplied: Callable[[Sequence[int]], bool],
    ) -> None:
        """Does what Parts does."""
        super().begin_pass(still_open, keeps_copy, measures, is_unapplied)
        for part, stages in enumerate(self._stages):
            for stage in () if part in still_open else stages:
                stage.marked = dict(stage._pending), dict(stage._carried)

    def _drop_state_of(self, part: int, scale: float) -> Owed:
        """Does what drop_state() does, for one part. No stage has a momentum."""
        unit, owed = self._stages[part][0].unit, dict[int, Tensor]()
        divisors = unit.divisors(unit.reduced_dtype(), unit.shards, unit.replicas)
        for stage in self._stages[part]:
            for values in owed.values():  # What the reduce-scatter owes differs between replicas.
                _groups.all_reduce(_groups.backend_of(stage.group), values.div_(divisors.reduce))
            divisor = divisors.scatter if stage.is_scatter else divisors.reduce
            for index, values in stage.drop_state().items():
                owed[index] = values / divisor + owed.get(index, 0)
                if index in stage._pending:  # No later gradient may pass this stage.
                    owed[index] += stage._pending.pop(index).cpu()
        divisor = divisors.after * scale
        return [{self.parameters[part][index]: one / divisor for index, one in owed.items()}]

    def drop_state(self) -> Owed:
        """Lets all exchanges go on without state, and returns what they owe. Collective."""
        self.source._settled_stages()
        scale = self.loss_scale()
        return joined(self._drop_state_of(part, scale) for part in range(len(self.parameters)))

    def add_to_gradient(self, parameter: Tensor, values: Tensor) -> None:
        """Adds a flat and padded shard to the parameter's gradient."""
        unit, index = self._places[parameter]
        unit.add_to_gradient(index, values.to(self.weight(parameter).device))


def follow(model: Any, source: Shards, feedback: Feedback) -> None:
    """Connects `feedback` to the model. Collective."""
    feedback.follow_scales([], feedback.scaler, _patches.LOSS_SCALE, _patches.SHARDED_LOSS_SCALE)
    if feedback.watches:
        feedback.follow_clipping()
        feedback.watch_loop(ModuleParts(source), feedback.backends)
