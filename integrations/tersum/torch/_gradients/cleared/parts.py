"""Divides each kind of model into the parts whose backward passes can be undone separately."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...._exchange.kept import KeptExchange
from ...._library import Error
from ...._loops import Owed, Parts, Way
from ...._names import without_wrappers
from ...._tensors import as_real
from ... import _groups
from ..._private_parameters import flats_by_module, offsets_in, parameters_inside
from ..._replicas import local
from ..buckets import strides_in_bucket, view_in_bucket
from ..exchange import residuals_in
from ..turns import rewrites_state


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

    def sizes(self) -> list[tuple[Tensor, int]]:
        """Returns each parameter with a size that changes only with the model's shapes."""
        parameters = itertools.chain.from_iterable(self.parameters)
        return [(one, getattr(one, "ds_numel", one.numel())) for one in parameters]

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

    def sizes(self) -> list[tuple[Tensor, int]]:
        """Does what SourceParts does, by the flat shards. A parameter's own size varies."""
        pairs = zip(self._flats, self.parameters, strict=True)
        return [(one, self.weight(flat).numel()) for (_, flat), some in pairs for one in some]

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
                if index in stage._pending:  # No later gradient may pass this stage.
                    owed[index] += stage._pending.pop(index).cpu()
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


class _Copy(NamedTuple):
    """The state of a DDP model's exchange at one of its marks."""

    saved: bytearray
    loss_scale: float
    momentum: float  # that which the compressors had taken over


class DdpParts(SourceParts):
    """The parts of a DDP model, which are its parameters. They share one exchange.

    That can only return to its mark as a whole. So if some parts stay open while others do not, it
    is marked all the same, and the open parts keep a copy from which their residuals can be read.
    """

    is_replicated = True

    def __init__(self, source: Any) -> None:
        """Makes a part of each parameter whose gradient the Source may send."""
        super().__init__(source, [[one] for one in source._names])
        self._average = source._average
        self._kept: KeptExchange = self._average.exchange.kept
        self._index = {one: part for part, (one,) in enumerate(self.parameters)}
        self._earlier: set[int] = set()  # They were open before the last pass.
        self._copies: dict[int, _Copy | None] = {}  # of those that were open before the mark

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
        return self._earlier | self._last() if self._kept.unapplied else set()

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

    def note_applied(self, parts: set[int]) -> None:
        """Lets saves include the last pass of these parts."""
        if self._kept.can_roll_back and not self.is_in_flight():
            used = (self.parameters[part][0] for part in parts & self._last())
            self._kept.mark_only([self._average.index[one] for one in used])

    def magnitude(self, part: int) -> float | None:
        """Returns the largest magnitude of the part's last average that was measured."""
        found = self._average.magnitudes.get(self.source._names[self.parameters[part][0]])
        return None if found is None else float(found)

    def ways(self, part: int, is_whole: bool) -> tuple[bool, bool]:
        """Returns whether this rank could roll an open part back, and whether it has a copy."""
        kept = self._kept
        if self.copies_whole_state(is_whole):
            return kept.can_roll_back, kept.has_copy
        if part in self._copies:
            return False, self._copies[part] is not None
        return kept.is_open and part not in self._earlier, kept.can_roll_back or kept.has_copy

    def copies_whole_state(self, is_whole: bool) -> bool:
        """Returns whether a return to the exchange's mark would undo exactly the cleared passes."""
        return is_whole and not self._copies

    def _momentum(self) -> float:
        """Returns the momentum that the compressors have taken over, or 0."""
        return float(self._average._momentum if self._average.with_momentum() else 0)

    def _copy_at_mark(self) -> _Copy | None:
        """Returns the state at the exchange's mark, or None for lack of memory."""
        with contextlib.suppress(MemoryError, Error):
            if self._kept.can_roll_back or self._kept.has_copy:
                return _Copy(self._kept.save_committed(), self.loss_scale(), self._momentum())
        return None

    def keep_open(self, parts: set[int]) -> None:
        """Copies the state from before these parts' passes, if the exchange cannot keep its mark.

        It also loses that when the momentum returns to the optimizer, which changes the plan.
        """
        if new := parts - self._copies.keys():
            if self._copies or parts != self.open() or self.source._has_seen_accumulation():
                self._copies.update(dict.fromkeys(new, self._copy_at_mark()))

    @rewrites_state
    def _restore_residuals(self, ways: dict[int, Way]) -> None:
        """Gives these parts their earlier residuals. All other state starts anew. Collective."""
        exchange, scale, at_mark = self._average.exchange, self.loss_scale(), self._copy_at_mark()
        self._kept.mark()  # or save() would leave the last pass out
        if self._momentum():  # Only a state of one array can be read.
            self._average.give_up_momentum()
        residuals = residuals_in(exchange.save())
        by_copy: dict[int, tuple[_Copy, list[str]]] = {}
        for part, way in sorted(ways.items()):
            name, copy = self.source._names[self.parameters[part][0]], self._copies.get(part)
            residuals.pop(name, None)
            if way is not Way.DROP and (copy := copy or at_mark):
                by_copy.setdefault(id(copy), (copy, []))[1].append(name)
        for copy, names in by_copy.values():
            self._kept.load([copy.saved])
            self._kept.forget()  # or save() would return the same bytes
            found = residuals_in(exchange.save())
            factor = (1 - copy.momentum) * scale / copy.loss_scale
            residuals.update({name: found[name] * factor for name in names if name in found})
        exchange.set_residuals(residuals)
        exchange.set_loss_scale(scale)

    def undo(self, ways: dict[int, Way], is_whole: bool) -> None:
        """Takes back the backward passes of these open parts. Collective."""
        way = max(ways.values(), key=lambda one: one.value)
        parameters = [self.parameters[part][0] for part in ways]
        if self.copies_whole_state(is_whole):
            way.undo(self._kept)
        elif way is Way.ROLL_BACK:
            self._kept.commit_without([self._average.index[one] for one in parameters])
        else:
            self._restore_residuals(ways)
        if is_whole and way is Way.ROLL_BACK and self.source._watch is not None:
            self.source._watch.forget()

    def begin_pass(
        self,
        still_open: Collection[int],
        keeps_copy: bool,
        measures: bool,
        is_unapplied: Callable[[Sequence[int]], bool],
    ) -> None:
        """Does what Parts does. The exchange keeps its mark only if all parts stay open."""
        self._earlier = self.open().intersection(still_open)
        self._copies = {part: self._copies[part] for part in self._earlier & self._copies.keys()}
        if self._copies or not self._earlier:
            self._kept.mark()
        self._kept.keeps_copy = keeps_copy
        self._kept.is_unapplied = functools.partial(is_unapplied, range(len(self.parameters)))
        self._average.measure(measures)
