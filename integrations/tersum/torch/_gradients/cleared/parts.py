"""Divides each kind of model into the parts whose backward passes can be undone separately."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from ...._exchange.kept import KeptExchange
from ...._loops import Owed, Parts, Way
from ...._names import without_wrappers
from ...._tensors import as_real
from ... import _groups
from ..._private_parameters import flats_by_module, offsets_in, parameters_inside
from ..._replicas import local
from ..buckets import strides_in_bucket, view_in_bucket


def _joined(some: Iterable[Owed]) -> Owed:
    """Returns what several parts owe together."""
    updates = itertools.zip_longest(*some, fillvalue={})
    return [{one: its for own in update for one, its in own.items()} for update in updates]


class SourceParts(Parts):
    """The parts of a model whose gradients a Source takes."""

    defines_update = False  # whether a compressor of any rank does

    def __init__(self, source: Any, parameters: list[list[Tensor]]) -> None:
        """Takes the Source, and the parameters of each part."""
        super().__init__(parameters)
        self.source = source

    def can_drop_state(self) -> bool:
        """Returns whether no compressor of any rank defines the update."""
        return not self.defines_update

    def weight(self, parameter: Tensor) -> Tensor:
        """Returns this rank's shard of a parameter."""
        return local(getattr(parameter, "_local_shard", parameter))  # FSDP1's may be gathered.

    def gradient(self, parameter: Tensor) -> Tensor | None:
        """Returns this rank's shard of a parameter's gradient."""
        return None if parameter.grad is None else local(parameter.grad)


class PartitionParts(SourceParts):
    """The parts of an FSDP1 model or a DeepSpeed engine, each of which has one exchange."""

    def exchanges(self, part: int) -> list[KeptExchange]:
        """Returns the part's exchange."""
        return [self.source.sums[part].exchange.kept]

    def undo(self, ways: dict[int, Way], is_whole: bool) -> None:
        """Does what Parts does, and forgets the norms of these passes."""
        super().undo(ways, is_whole)
        if is_whole:
            self.source.clipping.norms.clear()


class FlatParts(PartitionParts):
    """The parts of an FSDP1 model, which are its flat parameters."""

    def __init__(self, model: Any, source: Any) -> None:
        """Reads the flat parameters from the model."""
        found = {without_wrappers(k) or "root": (k, v) for k, v in flats_by_module(model).items()}
        self._flats = [found[one.name] for one in source.sums]
        self._divisor = float(model._gradient_postdivide_factor)
        super().__init__(source, [parameters_inside(flat) for _, flat in self._flats])

    def loss_scale(self) -> float:
        """Returns the loss scale. That of the exchanges includes FSDP's division."""
        return super().loss_scale() / self._divisor * float(self.source.outside_scale)

    def _drop_state_of(self, part: int) -> Owed:
        """Does what drop_state() does, for one part."""
        (module, flat), parameters = self._flats[part], self.parameters[part]
        offsets = {without_wrappers(f"{module}.{k}"): v for k, v in offsets_in(flat).items()}
        updates = self.source.sums[part].drop_state()
        for values in (one for update in updates for one in update.values()):
            values.div_(self.source.outside_scale)
        if parameters[0] is not flat:  # A rank has one piece of each original parameter.
            named = dict(zip(offsets, parameters, strict=True))
            return [{named[one.parameter]: its[one] for one in its} for its in updates]
        size = self.weight(flat).numel()
        shards = [torch.zeros(size, dtype=torch.float32, device="cpu") for _ in updates]
        for shard, update in zip(shards, updates, strict=True):
            for piece, values in update.items():
                start = (offsets[piece.parameter] + piece.start) % size
                shard[start : start + piece.size] = values
        return [{flat: shard} for shard in shards]

    def drop_state(self) -> Owed:
        """Lets all exchanges go on without state, and returns what they owe. Collective."""
        return _joined(map(self._drop_state_of, range(len(self.parameters))))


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
        divisor = divisors.after * scale
        return [{self.parameters[part][index]: one / divisor for index, one in owed.items()}]

    def drop_state(self) -> Owed:
        """Lets all exchanges go on without state, and returns what they owe. Collective."""
        self.source._settled_stages()
        scale = self.loss_scale()
        return _joined(self._drop_state_of(part, scale) for part in range(len(self.parameters)))

    def add_to_gradient(self, parameter: Tensor, values: Tensor) -> None:
        """Adds a flat and padded shard to the parameter's gradient."""
        unit, index = self._places[parameter]
        unit.add_to_gradient(index, values.to(self.weight(parameter).device))


class DdpParts(SourceParts):
    """The parts of a DDP model, which are its parameters. They share one exchange."""

    is_replicated = True

    def __init__(self, source: Any) -> None:
        """Makes a part of each parameter whose gradient the Source may send."""
        super().__init__(source, [[one] for one in source._names])
        self._average = source._average
        self._kept: KeptExchange = self._average.exchange.kept
        self._index = {one: part for part, (one,) in enumerate(self.parameters)}
        self._passes: dict[int, int] = {}  # of the open parts, without the last pass
        self._is_mixed = False  # Some results since the exchange's mark were used.

    def exchanges(self, part: int) -> list[KeptExchange]:
        """Returns the model's exchange."""
        return [self._kept]

    def drop_state(self) -> Owed:
        """Lets the exchange go on without state, and returns what it owes. Collective."""
        self.source._watch = None
        named = {name: one for one, name in self.source._names.items()}
        scale = self.loss_scale()

        def shaped(parameter: Tensor, values: Tensor) -> Tensor:
            """Returns a vector of DDP's bucket in the parameter's shape, without the scale."""
            return as_real(view_in_bucket(parameter, values / scale, strides_in_bucket(parameter)))

        return [
            {named[name]: shaped(named[name], values) for name, values in update.items()}
            for update in self._average.exchange.drop_state()
        ]

    def _last(self) -> set[int]:
        """Returns the parts of the last pass."""
        return {self._index[one] for one in self._average.last_submitted}

    def open(self) -> set[int]:
        """Returns the open parts."""
        return self._passes.keys() | self._last() if self._kept.unapplied else set()

    def passes(self, part: int) -> int:
        """Returns how many backward passes have been made since the exchange's mark."""
        return self._kept.unapplied

    def is_in_flight(self) -> bool:
        """Returns whether overlap() has gradients in flight."""
        return bool(self.source._overlap and self.source._overlap.works)

    def finish(self) -> None:
        """Waits for the gradients that overlap() has in flight, and applies deferred updates."""
        if self.source._overlap is not None:
            self.source._overlap.arrive(self.source._overlap.works)

    def magnitude(self, part: int) -> float | None:
        """Returns the largest magnitude of the part's last average that was measured."""
        found = self._average.magnitudes.get(self.source._names[self.parameters[part][0]])
        return None if found is None else float(found)

    def ways(self, part: int, is_whole: bool) -> tuple[bool, bool]:
        """Returns whether this rank could roll an open part back, and whether it has a copy."""
        if is_whole and not self._is_mixed:
            return self._kept.can_roll_back, self._kept.has_copy
        return self._kept.is_open and part not in self._passes, False

    def undo(self, ways: dict[int, Way], is_whole: bool) -> None:
        """Takes back the backward passes of these open parts. Collective."""
        way = max(ways.values(), key=lambda one: one.value)
        parameters = [self.parameters[part][0] for part in ways]
        if way is Way.ROLL_BACK and (self._is_mixed or not is_whole):
            self._kept.commit_without([self._average.index[one] for one in parameters])
        else:
            way.undo(self._kept)
        if is_whole and way is Way.ROLL_BACK and self.source._watch is not None:
            self.source._watch.forget()

    def begin_pass(
        self,
        still_open: Collection[int],
        keeps_copy: bool,
        measures: bool,
        is_unapplied: Callable[[Sequence[int]], bool],
    ) -> None:
        """Does what Parts does. The exchange is marked only when no part stays open."""
        before, last = self.open(), self._last()
        kept = before.intersection(still_open)
        self._is_mixed = bool(kept) and (self._is_mixed or kept != before)
        self._passes = {part: self._passes.get(part, 0) + (part in last) for part in kept}
        if not kept:
            self._kept.mark()
        self._kept.keeps_copy = keeps_copy and not self._is_mixed
        self._kept.is_unapplied = functools.partial(is_unapplied, range(len(self.parameters)))
        self._average.measure(measures)
