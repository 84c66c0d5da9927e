"""Finds out what the program has done on this rank with the gradients of its backward passes.

A gradient can be cleared in many ways, and a weight updated in many. So both are seen by their
effects, just before the next backward pass. Only the steps of optimizers are seen as calls.
"""

from __future__ import annotations

import contextlib
import gc
import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from .... import _devices, _patches, _torch_private
from ...._tensors import are_clamped, sample_of, start_digest
from ..._wrappers import parameters_of
from .parts import Parts

_FEW = 2  # Only one weight of so many small parts is hashed while the loop is an ordinary one.


class _Mark(NamedTuple):
    """Describes some weights of a part at the start of its first open pass."""

    parameters: list[Tensor]
    hashes: list[Tensor]
    versions: list[int]
    samples: list[Tensor]


def _is_readable(weight: Tensor) -> bool:
    """Returns whether this is an ordinary tensor whose elements are in memory."""
    is_plain = type(weight) in (Tensor, torch.nn.Parameter) and weight.layout == torch.strided
    return is_plain and not weight.is_meta and weight.untyped_storage().nbytes() > 0


class Evidence:
    """Collects the signs that the open parts of a model were used, kept or cleared.

    Its sets hold indices of parts, and describe the time since the last begin_pass().
    """

    def __init__(self, parts: Parts, optimizers: Iterable[Any]) -> None:
        """Starts to watch backward passes and all optimizers' steps, until close()."""
        self._parts = parts
        self._part_of = {one: i for i, some in enumerate(parts.parameters) for one in some}
        sizes = [sum(one.numel() for one in some) for some in parts.parameters]
        trained = {part for one, part in self._part_of.items() if one.requires_grad}
        self._few = sorted(trained, key=sizes.__getitem__)[:_FEW]
        self.is_wary = True  # All weights are hashed.
        self.is_new_pass = True  # A backward pass has been started since begin_pass().
        self.established: set[int] = set()  # An optimizer has stepped for them at some time.
        self._optimizers: weakref.WeakSet[Any] = weakref.WeakSet(optimizers)
        self._has_searched = False
        self._updaters: set[int] | None = None  # the ids of the optimizers of master weights
        self._marks: dict[int, _Mark] = {}
        self._stepped: set[int] = set()  # since the last look(), so also in the coming pass
        self._in_closure: set[int] = set()
        self.begin_pass()
        self._undo = contextlib.ExitStack()
        self._listen(_patches.BACKWARD, self._before_backward)
        self._listen(_patches.NEW_OPTIMIZER, self._note_optimizer)
        self._listen(_patches.SCALED_STEP, self._note_scaled_step)
        self._listen(_patches.BEFORE_STEP, self._before_step)
        self._listen(_patches.AFTER_STEP, self._after_step)
        with torch.no_grad():  # The launcher gets here when the first pass has begun already.
            self._mark_weights()

    def _listen(self, patch: _patches.Patch, method: Callable[..., Any]) -> None:
        """Has the patched function call `method`, except where torch.compile() traces it."""
        self._undo.callback(patch.add_method(method, only_looks=True))

    def close(self) -> None:
        """Stops watching."""
        self._undo.close()

    def begin_pass(self) -> None:
        """Forgets all signs, since a backward pass changes the residuals again."""
        self.used: set[int] = set()  # An optimizer has stepped.
        self.pending: set[int] = set()  # They are open, and an optimizer should still step.
        self.empty: set[int] = set()  # Their gradients have been None or zero.
        self.cleared: set[int] = set()  # The program has surely made them so.
        self.skipped: set[int] = set()  # A GradScaler has had to decide on their step.
        self.changed: set[int] = set()  # Weights have changed without a step.
        self.is_followed = True  # whether optimizers hold the pending parts
        self._others: set[int] = set()  # the ids of other optimizers that have stepped
        self._stepped |= self._in_closure

    # ---- optimizers ----

    def _held_by(self, optimizer: Any) -> list[Tensor]:
        """Returns the model's parameters that an optimizer has."""
        return [one for one in parameters_of(optimizer) if one in self._part_of]

    def _note_optimizer(self, _: None, optimizer: Any, /, *__: Any, **___: Any) -> None:
        """Remembers a new optimizer."""
        with contextlib.suppress(TypeError):  # It may have no hash.
            self._optimizers.add(optimizer)

    def _note_scaled_step(self, optimizer: Any, _: Any) -> None:
        """Notes that a GradScaler makes an optimizer's step, or skips it after an overflow."""
        self.skipped.update(self._part_of[one] for one in self._held_by(optimizer))
        self._others.add(id(optimizer))

    def _before_step(self, optimizer: Any, arguments: Sequence[Any], keywords: Any) -> None:
        """Notes an optimizer's step. With a closure it uses the passes that the closure makes."""
        held = self._held_by(optimizer)
        if not held:
            self._others.add(id(optimizer))
            return
        self._note_optimizer(None, optimizer)
        if any(map(callable, (*arguments[1:], *keywords.values()))):
            self._in_closure.update(self._part_of[one] for one in held)
        else:
            self._note_update(held)

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        """Ends a step that had a closure."""
        if self._in_closure:
            held = self._held_by(optimizer)
            self._in_closure.difference_update(self._part_of[one] for one in held)
            self._note_update(held)

    def _note_update(self, held: list[Tensor]) -> None:
        """Notes that an optimizer updates these parameters, as far as they have a gradient."""
        parts = self._parts
        self.established.update(self._part_of[one] for one in held)
        # FSDP1 shows no gradient on a rank that has no share of a parameter.
        if parts.is_replicated and not (parts.is_in_flight() or _torch_private.is_in_backward()):
            held = [one for one in held if one.grad is not None]
        self._stepped.update(self._part_of[one] for one in held)

    def note_step(self) -> None:
        """Notes that the model's framework makes an optimizer step for all of it."""
        self._stepped.update(range(len(self._parts.parameters)))
        self.established |= self._stepped

    def _held(self, wanted: set[int]) -> set[int]:
        """Returns the parts that optimizers have. It searches once for those of `wanted`."""
        known = filter(_torch_private.is_initialised, list(self._optimizers))
        held = {self._part_of[one] for optimizer in known for one in self._held_by(optimizer)}
        held |= self.established
        if self._has_searched or wanted <= held:
            return held
        self._has_searched = True
        for one in gc.get_objects():
            if Optimizer in type(one).__mro__:  # isinstance() would follow a proxy.
                self._note_optimizer(None, one)
        return self._held(wanted)

    # ---- weights ----

    def _mark_of(self, parameters: list[Tensor]) -> _Mark:
        """Starts to hash and sample these weights, and reads their version counters."""
        weights = list(filter(_is_readable, map(self._parts.weight, parameters)))
        versions = list(map(_torch_private.version_of, parameters))
        samples = list(map(sample_of, weights))
        return _Mark(parameters, list(map(start_digest, weights)), versions, samples)

    def _mark_weights(self) -> None:
        """Marks the weights for the pass that may begin now. Pending parts keep their mark."""
        marks = {part: self._marks[part] for part in self.pending if part in self._marks}
        for part in range(len(self._parts.parameters)) if self.is_wary else self._few:
            trained = [one for one in self._parts.parameters[part] if one.requires_grad]
            if trained and part not in marks:
                smallest = [min(trained, key=lambda one: self._parts.weight(one).numel())]
                marks[part] = self._mark_of(trained if self.is_wary else smallest)
        self._marks = marks

    def have_changed(self, parts: set[int]) -> bool:
        """Returns whether these parts may have been updated since they were opened."""
        is_written = False
        before: list[Tensor] = []
        after: list[Tensor] = []
        for part in sorted(parts & self._marks.keys()):
            old = self._marks[part]
            new = self._mark_of(old.parameters)
            # An update may change nothing. But where steps are seen, such a write is none.
            is_written |= old.versions != new.versions and part not in self.established
            is_written = is_written or list(map(int, old.hashes)) != list(map(int, new.hashes))
            before, after = before + old.samples, after + new.samples
        return is_written and not are_clamped(before, after)

    # ---- gradients ----

    def _look_at_gradients(self) -> None:
        """Adds to `empty` and `cleared`. It waits for a GPU."""
        parts, zeroed = self._parts, set()
        unseen = sorted(self.pending - self.empty)
        for part in unseen:
            if all(one is None for one in parts.gradients(part)):
                self.empty.add(part)
                if any(parts.weight(one).numel() for one in parts.parameters[part]):
                    self.cleared.add(part)
        for part in (one for one in unseen if one not in self.empty):
            if not any(one is not None and one.any() for one in parts.gradients(part)):
                zeroed.add(part)
            elif not self.is_wary:  # The program accumulates. The other zeros prove nothing.
                return
        self.empty |= zeroed
        # A gradient, and all the more a shard of it, may have been zero by itself.
        if parts.is_replicated and self.empty >= self.pending:
            self.cleared |= zeroed
        elif self.is_wary:
            self.cleared.update(part for part in zeroed if parts.magnitude(part))

    def has_overflowed(self) -> bool:
        """Returns whether the last pass is known to have given an infinity or a NaN."""
        magnitudes = map(self._parts.magnitude, self.pending if self.is_wary else ())
        return not all(math.isfinite(one or 0) for one in magnitudes)

    def _find_pending(self, unused: set[int]) -> None:
        """Sets `pending` and `is_followed` for the open parts that no optimizer has used."""
        held = self._held(unused) if unused else set()
        self.is_followed = bool(held) or not unused
        # Beside an optimizer, a parameter that it lacks is not trained, or is updated by hand.
        self.pending = unused & held if self.is_followed else unused
        if self._updaters and self._updaters <= self._others:
            self.used |= self.pending - self.established
            self.pending &= self.established

    @torch.no_grad()
    def look(self) -> None:
        """Brings all signs up to date. Call it outside of a backward pass."""
        self.used |= self._stepped
        self._stepped = set()
        self.pending -= self.used
        if self._parts.is_in_flight():
            return
        unused = self._parts.open() - self.used - self.changed
        self._find_pending(unused)
        self._look_at_gradients()
        may_be_by_hand = self.pending & self.empty or self.pending - self.established
        if may_be_by_hand and self.have_changed(unused):
            self.changed |= self.pending
            self.pending = set()
            self._updaters = self._others.intersection(
                self._others if self._updaters is None else self._updaters
            )

    def _before_backward(self, *_: Any, **__: Any) -> None:
        """Looks at the earlier passes, and marks the weights. This may be another model's pass."""
        if _torch_private.is_in_backward() or _devices.is_capturing():
            return
        self.is_new_pass = True
        with _torch_private.outside_of_transforms(), torch.no_grad():
            self.look()
            if not self._parts.is_in_flight():
                self._mark_weights()

    def has_stepped(self, part: int) -> bool:
        """Returns whether an optimizer has stepped for the part since its last pass."""
        return part in self.used or part in self._stepped
