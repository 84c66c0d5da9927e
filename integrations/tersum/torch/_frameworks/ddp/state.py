"""Connects error feedback to a DDP model."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from .... import _patches
from ...._exchange.kept import KeptExchange
from ...._feedback.loops import Owed, Way
from ...._library import Error
from ...._tensors import as_real
from ..._feedback.listener import Feedback
from ..._feedback.parts import SourceParts
from ..._gradients.forward import weakly
from ..._gradients.saved_bytes import residuals_in
from . import private
from .buckets import strides_in_bucket, view_in_bucket
from .gradients import DdpSource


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

    def may_run_out_of_inputs(self) -> bool:
        return private.may_run_out_of_inputs(self.source._model)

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
        return bool(self.source.overlap and self.source.overlap.works)

    def finish(self) -> None:
        """Waits for the gradients that overlap() has in flight, and applies deferred updates."""
        if self.source.overlap is not None:
            self.source.overlap.arrive(self.source.overlap.works)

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
            self._average.exchange.rewrite(lambda: self._restore_residuals(ways))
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


def follow(model: Any, source: DdpSource, feedback: Feedback) -> None:
    """Connects `feedback` to the model. Collective."""
    feedback.follow_scales(source.outside_backends, feedback.scaler, _patches.LOSS_SCALE)
    if not feedback.watches:
        return
    feedback.follow_clipping(private.may_run_out_of_inputs)
    private.begin_join(model)
    reference = feedback.model
    note_join = _patches.uncompiled(lambda join: private.begin_join(reference(), join))
    feedback.at_close.callback(_patches.JOIN.add(note_join))
    # Ranks may begin a step at different points among the program's own collectives.
    backends = [backend.apart() for backend in feedback.backends]
    if (passes := feedback.watch_loop(DdpParts(source), backends)) is not None:
        source.on_arrival = weakly(passes.note_arrival)
