"""Divides each kind of model into the parts whose backward passes can be undone separately."""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

from torch import Tensor

from ...._exchange.kept import KeptExchange
from ..._errors import translated
from ..._private_fsdp import PostBackward
from ..._replicas import local
from ..exchange import Exchange


class Way(enum.Enum):
    """Says how the backward passes of a part are taken back."""

    ROLL_BACK = enum.auto()  # Its last pass is the only one, and is not committed yet.
    LOAD_COPY = enum.auto()
    DROP = enum.auto()  # Its residuals become zero, so the earlier ones are lost.


def _undo(exchange: KeptExchange, way: Way) -> None:
    """Takes back the steps of an exchange since its mark. It may be collective."""
    with translated():
        if way is Way.ROLL_BACK:
            exchange.rollback()
        elif way is Way.LOAD_COPY:
            exchange.load_copy()
        else:
            exchange.set_residuals({})


class Parts:
    """The parts of a sharded model, each of which has exchanges of its own.

    A part is given by its index, which is the same on all ranks. It is open if it has backward
    passes that were neither marked as used nor undone.
    """

    is_replicated = False  # All ranks have the same gradients after a pass.

    def __init__(self, source: Any, parameters: list[list[Tensor]]) -> None:
        """Takes the Source, and the parameters of each part."""
        self.source, self.parameters = source, parameters

    def _exchanges(self, part: int) -> list[Exchange]:
        """Returns the part's exchanges."""
        return [self.source.sums[part].exchange]

    def _stateful(self, part: int) -> list[KeptExchange]:
        """Returns those of them that have residuals."""
        return [one.kept for one in self._exchanges(part) if one.is_stateful]

    def _unapplied(self, part: int) -> list[KeptExchange]:
        """Returns those of them that have made steps since their mark."""
        return [one for one in self._stateful(part) if one.unapplied]

    def open(self) -> set[int]:
        """Returns the open parts."""
        return {part for part in range(len(self.parameters)) if self._unapplied(part)}

    def passes(self, part: int) -> int:
        """Returns how many backward passes an open part has."""
        return max(one.unapplied for one in self._unapplied(part))

    def weight(self, parameter: Tensor) -> Tensor:
        """Returns this rank's shard of a parameter."""
        return local(getattr(parameter, "_local_shard", parameter))  # FSDP1's may be gathered.

    def gradients(self, part: int) -> list[Tensor | None]:
        """Returns this rank's shards of the part's gradients."""
        return [one.grad if one.grad is None else local(one.grad) for one in self.parameters[part]]

    def is_in_flight(self) -> bool:
        """Returns whether a look at a gradient or a weight would wait for other ranks."""
        return False

    def magnitude(self, part: int) -> float | None:
        """Returns the largest magnitude that a pass has left in the part, if it was measured."""
        return None

    def ways(self, part: int, is_whole: bool) -> tuple[bool, bool]:
        """Returns whether this rank could roll an open part back, and whether it has a copy.

        is_whole: Whether all open parts would be undone.
        """
        exchanges = self._unapplied(part)
        return all(one.can_roll_back for one in exchanges), all(one.has_copy for one in exchanges)

    def undo(self, ways: dict[int, Way], is_whole: bool) -> None:
        """Takes back the backward passes of these open parts. Collective."""
        for part, way in sorted(ways.items()):
            for exchange in self._unapplied(part):
                _undo(exchange, way)
        if is_whole and hasattr(self.source, "clipping"):
            self.source.clipping.norms.clear()

    def begin_pass(
        self,
        still_open: Collection[int],
        keeps_copy: bool,
        measures: bool,
        is_unapplied: Callable[[Sequence[int]], bool],
    ) -> None:
        """Marks the passes of all other parts than `still_open` as used, before the next pass.

        keeps_copy: Whether several passes in a row can be undone from now on.
        measures: Whether magnitude() is wanted for the next pass.
        is_unapplied: Returns whether a checkpoint is to leave out the last pass of these parts.
        """
        for part in range(len(self.parameters)):
            for kept in self._stateful(part):
                if part not in still_open:
                    kept.mark()
                kept.keeps_copy = keeps_copy
                kept.is_unapplied = functools.partial(is_unapplied, [part])


class ModuleParts(Parts):
    """The parts of a fully_shard() model, which are its modules that exchange gradients."""

    def __init__(self, source: Any) -> None:
        """Reads the modules from the Source."""
        modules = [one for one in source._modules if one.stages]
        own = [PostBackward(one.unit).parameters(range(len(one.unit.sizes))) for one in modules]
        super().__init__(source, own)
        self._stages = [one.stages for one in modules]
        self._held: dict[Any, Any] = {}  # what each stage kept beside its residuals at the mark

    def _exchanges(self, part: int) -> list[Exchange]:
        """Returns the exchanges of the module's collectives."""
        return [one for stage in self._stages[part] for one in stage.exchanges()]

    def undo(self, ways: dict[int, Way], is_whole: bool) -> None:
        """Does what Parts does, and restores the results that wait for a later gradient."""
        self.source._settled_stages()
        super().undo(ways, is_whole)
        for part, way in ways.items():
            for stage in self._stages[part]:
                is_known = way is not Way.DROP and stage in self._held
                stage._pending, stage._carried = self._held[stage] if is_known else ({}, {})

    def begin_pass(self, still_open: Collection[int], *options: Any) -> None:
        """Does what Parts does."""
        super().begin_pass(still_open, *options)
        for part, stages in enumerate(self._stages):
            for stage in () if part in still_open else stages:
                self._held[stage] = dict(stage._pending), dict(stage._carried)


class DdpParts(Parts):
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
            with translated():
                self._kept.commit_without([self._average.index[one] for one in parameters])
        else:
            _undo(self._kept, way)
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
