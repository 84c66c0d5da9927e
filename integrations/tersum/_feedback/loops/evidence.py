"""Finds out what the program has done on this rank with the gradients of its backward passes.

A gradient can be cleared in many ways, and a weight changed in many. So both are seen by their
effects, just before the next backward pass. Only the steps of optimizers are seen as calls.
"""

from __future__ import annotations

import enum
import itertools
import math
import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from ... import _optimizers, _torch_private
from ..._tensors import are_clamped, sample_of
from .factors import Factors
from .parts import Parts
from .writes import Writes

_FEW = 2  # Only one weight of so many small parts is sampled while the loop is an ordinary one.


class Reason(enum.Enum):
    """Says why a backward pass may not have been applied exactly once."""

    WRITTEN = "the program writes to .grad after it has cleared the gradients of a backward pass"
    TWICE = "several optimizer steps follow one backward pass"
    TAKEN_BACK = "the program replaces weights that one optimizer has updated, and steps another"
    BY_HAND = "the weights change after a backward pass, but not by an optimizer step on it"
    TOO_MANY = "the gradients of several backward passes are added up, and then cleared"
    NO_ROOM = "several backward passes are added up, and a host has no room to copy the residuals"
    RESCALED = (
        "the program multiplies .grad by a factor that varies between steps (to keep error "
        "feedback, divide the loss instead)"
    )


def _is_readable(weight: Tensor) -> bool:
    """Returns whether this is an ordinary tensor whose elements are in memory."""
    is_plain = type(weight) in (Tensor, torch.nn.Parameter) and weight.layout == torch.strided
    return is_plain and not weight.is_meta and weight.untyped_storage().nbytes() > 0


def is_empty(gradient: Tensor | None) -> bool:
    """Returns whether a gradient is None or zero. It waits for a GPU."""
    return gradient is None or not gradient.any()


def _has_own_step(optimizer: Any) -> bool:
    """Returns whether an optimizer's step() has code that is neither PyTorch's nor Tersum's."""
    steps = (vars(kind)["step"] for kind in type(optimizer).__mro__ if "step" in vars(kind))
    modules = (getattr(step, "__module__", None) or "" for step in steps)
    return not all(module.startswith(("torch.", "tersum.")) for module in modules)


class Evidence:
    """Collects the signs that the open parts of a model were used, kept or cleared.

    Its sets hold indices of parts, and describe the time since the last begin_pass().
    """

    def __init__(self, parts: Parts) -> None:
        """Samples the weights, since the launcher gets here when the first pass has begun."""
        self._parts = parts
        self.factors = Factors(parts)
        self.read_parameters()
        self.is_wary = True  # All weights are sampled.
        self.follows_undo = False  # A pass was undone a few updates ago.
        self.doubts: set[Reason] = set()  # They stay until all ranks have acted on them.
        self.established: set[int] = set()  # An optimizer has stepped for them at some time.
        self.outer: weakref.ref[Any] | None = None  # the optimizer that has shown TAKEN_BACK
        self._has_searched = False
        self._samples: dict[int, dict[Tensor, Tensor]] = {}  # from before a part's first open pass
        self._stepped: set[int] = set()  # since the last look(), so also in the coming pass
        self._updating: set[Tensor] = set()  # A step has begun to apply their gradients.
        self._versions: dict[Tensor, int] = {}  # of each step's first parameter, when it began
        self._updater: dict[Tensor, weakref.ref[Any]] = {}  # It has applied their last pass.
        self.begin_pass()
        self.sample_weights()

    def read_parameters(self) -> None:
        """Reads which parameters the parts have now."""
        parameters = self._parts.parameters
        self._part_of = {one: i for i, some in enumerate(parameters) for one in some}
        sizes = [sum(one.numel() for one in some) for some in parameters]
        trained = {part for one, part in self._part_of.items() if one.requires_grad}
        self._few = sorted(trained, key=sizes.__getitem__)[:_FEW]
        self._writes = Writes(self._parts)
        self.factors.read_parameters()

    def begin_pass(self) -> None:
        """Forgets all signs, since a backward pass changes the residuals again."""
        self.used: set[int] = set()  # An optimizer has stepped.
        self.pending: set[int] = set()  # They are open, and an optimizer should still step.
        self.empty: set[int] = set()  # Their gradients have been None or zero.
        self.cleared: set[int] = set()  # The program has surely made them so.
        self.skipped: set[int] = set()  # A GradScaler has had to decide on their step.
        self.has_changed = False  # The weights of pending parts have changed.
        self.is_followed = True  # whether optimizers hold the pending parts
        self.is_unusual = False  # Another rank may have found a doubt in its own shards.
        self._updated: set[Tensor] = set()  # A step has ended for them since any backward pass.

    # ---- optimizers ----

    def held_by(self, optimizer: Any) -> list[Tensor]:
        """Returns the model's parameters that an optimizer has."""
        return [one for one in _optimizers.parameters_of(optimizer) if one in self._part_of]

    def held(self, wanted: Iterable[int] = ()) -> set[int]:
        """Returns the parts that optimizers have. It searches once for those of `wanted`."""
        if self._parts.has_optimizer:
            return set(range(len(self._parts.parameters)))
        held = {self._part_of[one] for its in _optimizers.living() for one in self.held_by(its)}
        held |= self.established
        if self._has_searched or held.issuperset(wanted):
            return held
        self._has_searched = True
        _optimizers.search()
        return self.held()

    def note_scaled_step(self, optimizer: Any, _: Any) -> None:
        """Notes that a GradScaler makes an optimizer's step, or skips it after an overflow."""
        self.skipped.update(self._part_of[one] for one in self.held_by(optimizer))

    def _with_gradient(self, held: list[Tensor]) -> set[Tensor]:
        """Returns those of these parameters that an optimizer may update now."""
        parts = self._parts
        # FSDP1 shows no gradient on a rank that has no share of a parameter.
        if parts.is_replicated and not (parts.is_in_flight() or _torch_private.is_in_backward()):
            return {one for one in held if one.grad is not None}
        return set(held)

    def before_update(self, optimizer: Any, held: list[Tensor]) -> None:
        """Notes that an optimizer is about to apply the gradients of these parameters.

        If it wraps another optimizer, both make one update.
        """
        self.factors.before_update(held)
        self.check_writes()
        self.remember_gradients()
        updating = self._with_gradient(held)
        if again := updating & self._updated:
            self.is_unusual = True
            if not all(is_empty(self._parts.gradient(one)) for one in again):
                self.doubts.add(Reason.TWICE)
        done = self.used | self.cleared
        new = [one for one in updating - self._updating if self._part_of[one] not in done]
        own = weakref.ref(optimizer)  # Python gives the same reference each time.
        if any(self._updater.get(one, own) is not own for one in new):
            self.is_unusual = True
            unused = self._parts.open() - done - self._stepped
            if not self._parts.is_in_flight() and self.have_changed(unused):
                self.doubts.add(Reason.TAKEN_BACK)
                self.outer = own
        if self._parts.is_in_flight() or self._parts.open():  # Else its gradients are local ones.
            self._updater.update(dict.fromkeys(new, own))
        self._updating |= updating
        for first in itertools.islice(filter(updating.__contains__, held), 1):
            self._versions.setdefault(first, _torch_private.version_of(first))

    def after_update(self, optimizer: Any, held: list[Tensor]) -> None:
        """Notes that an optimizer has updated these parameters, as far as they had a gradient."""
        updated = self._with_gradient(held) | self._updating.intersection(held)
        self.established.update(self._part_of[one] for one in held)
        self._stepped.update(self._part_of[one] for one in updated)
        self._updated |= updated
        self._versions = {}
        if self.minds_writes and _has_own_step(optimizer):  # PyTorch's may work in place.
            self.check_writes()
        self.remember_gradients()

    def applied(self) -> set[int]:
        """Returns the parts whose passes a step has applied, or has begun to change weights by."""
        versions = list(self._versions.items())
        has_begun = all(_torch_private.version_of(one) != old for one, old in versions)
        begun = {self._part_of[one] for one in (list(self._updating) if has_begun else ())}
        return (self._stepped | begun) - self.cleared | self.used

    def has_stepped(self) -> bool:
        """Returns whether an optimizer's step has begun to apply all open parts."""
        return self._parts.open() <= self.applied()

    # ---- weights ----

    def _samples_of(self, parameters: Iterable[Tensor]) -> dict[Tensor, Tensor]:
        """Starts to sample those of these weights that are in memory."""
        weights = {one: self._parts.weight(one) for one in parameters}
        readable = (one for one in weights if _is_readable(weights[one]))
        return {one: sample_of(weights[one]).nan_to_num_() for one in readable}

    @torch.no_grad()
    def sample_weights(self, anew: bool = False) -> None:
        """Samples the weights for the pass that may begin now. Pending parts keep their samples."""
        kept = set() if anew else self.pending & self._samples.keys()
        samples = {part: self._samples[part] for part in kept}
        for part in range(len(self._parts.parameters)) if self.is_wary else self._few:
            trained = [one for one in self._parts.parameters[part] if one.requires_grad]
            if trained and part not in samples:
                smallest = [min(trained, key=lambda one: self._parts.weight(one).numel())]
                samples[part] = self._samples_of(trained if self.is_wary else smallest)
        self._samples = samples

    def have_changed(self, parts: set[int]) -> bool:
        """Returns whether these parts have changed since they were opened, but for clamping."""
        old = {one: its for part in parts for one, its in self._samples.get(part, {}).items()}
        new = self._samples_of(old)
        before, after = [old[one] for one in new], list(new.values())
        return not (all(map(torch.equal, before, after)) or are_clamped(before, after))

    # ---- gradients ----

    @property
    def minds_writes(self) -> bool:
        """Whether a write to a gradient could bring back a pass that was cleared."""
        return self.follows_undo or bool(self.cleared - self.skipped)

    def remember_gradients(self) -> None:
        """Takes the present gradients for ones that the program has not written."""
        if self.minds_writes and not _torch_private.is_in_backward():
            self._writes.remember()

    def check_writes(self) -> None:
        """Notes a doubt if the program has written to gradients since remember_gradients()."""
        if self._writes.has_written():
            self.doubts.add(Reason.WRITTEN)

    def gradients(self, part: int) -> list[Tensor | None]:
        """Returns this rank's shares of the part's gradients."""
        return list(map(self._parts.gradient, self._parts.parameters[part]))

    def _look_at_gradients(self) -> None:
        """Adds to `empty` and `cleared`. It waits for a GPU."""
        parts, zeroed = self._parts, set()
        unseen = sorted(self.pending - self.empty)
        for part in unseen:
            if all(one is None for one in self.gradients(part)):
                self.empty.add(part)
                has_share = any(parts.weight(one).numel() for one in parts.parameters[part])
                # A gradient that stays None, as an unused one of a static graph, has held nothing.
                if has_share and parts.magnitude(part) != 0:
                    self.cleared.add(part)
        for part in (one for one in unseen if one not in self.empty):
            if all(map(is_empty, self.gradients(part))):
                zeroed.add(part)
            elif not self.is_wary:  # The program accumulates. The other zeros prove nothing.
                return
        self.empty |= zeroed
        # A gradient, and all the more a shard of it, may have been zero by itself.
        if parts.is_replicated and self.empty >= self.pending:
            self.cleared.update(part for part in zeroed if parts.magnitude(part) != 0)
        elif self.is_wary:
            self.cleared.update(part for part in zeroed if parts.magnitude(part))

    def has_overflowed(self) -> bool:
        """Returns whether the last pass is known to have given an infinity or a NaN."""
        magnitudes = map(self._parts.magnitude, self.pending if self.is_wary else ())
        return not all(math.isfinite(one or 0) for one in magnitudes)

    @torch.no_grad()
    def look(self) -> None:
        """Brings all signs up to date. Call it outside of a backward pass."""
        self.used |= self._stepped - self.cleared
        self._stepped = set()
        self.pending -= self.used
        if self._parts.is_in_flight():
            return
        unused = self._parts.open() - self.used
        held = self.held(unused) if unused else set()
        self.is_followed = bool(held) or not unused
        # Beside an optimizer, a parameter that it lacks is not trained, or is updated by hand.
        self.pending = unused & held if self.is_followed else unused
        self._look_at_gradients()
        if self.pending & self.empty and not self.has_changed:
            self.has_changed = self.have_changed(unused)

    def before_backward(self) -> None:
        """Looks at the earlier passes, and samples the weights. The pass may be another model's."""
        self.check_writes()
        self.factors.read()
        if self.factors.has_varied:
            self.doubts.add(Reason.RESCALED)
        self.look()
        self._updating, self._updated, self._versions = set(), set(), {}
        if not self._parts.is_in_flight():
            self.sample_weights()
