"""Leads the callbacks of a JAX program to the Averager that holds the residuals of its state."""

from __future__ import annotations

import dataclasses
import itertools
import weakref
from collections.abc import Sequence

from .._steps import meter
from .._xla.buffers import Buffer
from .._xla.private import Arrays
from . import _job
from ._averager import Averager
from ._trees import Leaf

_uses = itertools.count()
_last_uses: weakref.WeakKeyDictionary[Averager, int] = weakref.WeakKeyDictionary()


class Handle:
    """Stands for one call of average_gradients().

    A program may make that call anew in each trace or step, as optax.inject_hyperparams() does. So
    a handle that continues the optimizer state of another shares its Averager from then on.
    """

    def __init__(self, averager: Averager) -> None:
        self.averager = averager
        self.first_leaves: Sequence[Leaf] = ()  # the parameters that init() has got last
        self.is_check_due = False  # All ranks have the parameters' digests in the present step.

    def owner_of(self, stamps: Sequence[int]) -> Averager:
        """Returns the last Averager with its arguments that has made a stamp, or else its own."""
        own = self.averager
        if own.is_loaded or own.has_made(stamps):
            return own
        found = [one for one in _last_uses if one.choice == own.choice and one.has_made(stamps)]
        return max(found, key=_last_uses.__getitem__, default=own)


@dataclasses.dataclass(frozen=True)
class IsCheckDue:
    """The callback that tells a program whether the next step needs the parameters' digests."""

    handle: Handle
    leaves: tuple[Leaf, ...]

    def __call__(self, _inputs: Arrays, outputs: Arrays) -> None:
        """Overwrites a stamp by 1 or 0. It does not communicate."""
        stamp = int(outputs[0])
        outputs[0][...] = self.handle.owner_of([stamp]).must_check(self.leaves, stamp)


@dataclasses.dataclass(frozen=True)
class Step:
    """The callbacks through which a JAX program averages one step's gradients.

    has_params: whether update() has got parameters that belong to the leaves.
    """

    handle: Handle
    leaves: tuple[Leaf, ...]
    has_params: bool

    def begin(self, first: Arrays, depths: Sequence[int], on_device: bool) -> None:
        """Compares the ranks' calls, and begins the step. Collective and blocking.

        first: the stamp, and how many steps an enclosing optax.apply_if_finite() has skipped. The
            step also waits for any further arrays.
        """
        stamp, skipped = map(int, first[:2])
        owner = self.handle.owner_of([stamp])
        lines = [
            f"average_gradients{tuple(owner.choice)}",
            *map(str, self.leaves),
            f"skipped {skipped} steps (put apply_if_finite() after average_gradients())",
            f"an optimizer's state with the stamp {stamp} (skip a step on all ranks or on none)",
            f"{'' if self.has_params else 'no '}params",
        ]
        # The garbage collector may have left another handle's Averager on only some ranks.
        is_other, is_due = owner is not self.handle.averager, owner.must_check(self.leaves, stamp)
        votes = on_device, is_other, is_due, not owner.is_loaded
        with meter.waiting():
            on_device, is_other, is_due, is_unloaded = _job.agree(_job.world(), lines, votes)
        if is_other:
            self.handle.averager = owner
        averager = self.handle.averager
        _last_uses[averager] = next(_uses)
        self.handle.is_check_due = is_due and self.has_params
        if is_due and not self.has_params:
            averager.check(self.leaves, {})
        if not is_unloaded:
            averager.share_loaded()
        averager.begin(self.leaves, stamp, depths, on_device)

    def offer(self, index: int, gradient: Buffer) -> None:
        """Does what Averager.offer() does."""
        self.handle.averager.offer(index, gradient)

    def copy_of(self, index: int) -> Buffer:
        """Does what Averager.copy_of() does."""
        return self.handle.averager.copy_of(index)

    def finish(self, numbers: Arrays, gradients: Sequence[Buffer]) -> None:
        """Overwrites the gradients by their averages over all ranks. Collective and blocking.

        numbers: the stamp, which gets the new one, and a flag that gets whether Check must run.
        """
        stamp, must_check = numbers
        if gradients:
            stamp[...] = self.handle.averager.finish(gradients)
        must_check[...] = self.handle.is_check_due


@dataclasses.dataclass(frozen=True)
class Check:
    """The callback through which a JAX program compares the replicas of the parameters `names`."""

    handle: Handle
    leaves: tuple[Leaf, ...]
    names: tuple[str, ...]

    def __call__(self, _inputs: Arrays, outputs: Arrays) -> None:
        """Takes one array with a digest for each name. Collective and blocking."""
        self.handle.averager.check(self.leaves, dict(zip(self.names, outputs[0].tolist())))
