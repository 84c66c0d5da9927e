"""Lets the ranks agree on what an all-gather of weights is for, and on whether a guess was right.

A vote goes with each all-gather outside of the backward pass, whatever its reason. So votes meet
their counterparts even if one rank calls unshard() where the others let the forward pass gather.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import NamedTuple

from torch import Tensor

from .delta import Deltas, Shards


class Verdict(enum.IntEnum):
    """What a rank says of an all-gather. The highest value of any rank counts."""

    TRAINING = 0  # a module needs its weights in a forward pass with gradients
    INFERENCE = 1  # the same without gradients
    STALE = 2  # the same, but the early all-gather has sent other weights than it needs
    OTHER = 3  # the all-gather has another reason, such as unshard() or the user's prefetching


class Outcome(NamedTuple):
    """The result of a vote, which is the same on all ranks."""

    verdict: Verdict
    has_gone_on: bool  # whether any rank has started the next guess during the vote


class Votes:
    """Casts this rank's votes on the all-gathers of one process group."""

    def __init__(self, deltas: Deltas) -> None:
        """`deltas` carries the votes, and counts the all-gathers."""
        self._deltas = deltas
        self._skipped = 0  # the all-gathers without a vote since this rank's last vote

    def skip(self) -> None:
        """Notes an all-gather of the backward pass, which needs no vote."""
        self._skipped += 1

    def cast_other(self) -> None:
        """Says OTHER of the present all-gather, and does not wait for the outcome. Collective."""
        # Another rank may have gathered by hand, with a vote, what this one has gathered in the
        # backward pass. Since this rank will not repeat its vote, it must answer those votes first.
        count = self._deltas.count
        for earlier in range(self._skipped, -1, -1):
            self._deltas.vote(Verdict.OTHER, -2 * (count - earlier))
        self._skipped = 0

    def cast(
        self, verdict: Verdict, goes_on: bool = False, guess: tuple[Tensor, Shards] | None = None
    ) -> Callable[[], Outcome]:
        """Starts the vote on the present all-gather. Collective.

        Returns a function that waits for the outcome.

        goes_on: Whether this rank starts the next guess before it has the outcome.
        guess: What an early all-gather has sent, and the shards. It says STALE if they differ.
        """
        # The maximum of the second number tells the earliest all-gather that any rank has voted on.
        count, self._skipped = self._deltas.count, 0
        place = -2 * count + goes_on
        if guess is None:
            first, again = self._deltas.vote(verdict, place), verdict
        else:  # A repeated vote no longer knows the result of the comparison.
            first = self._deltas.vote(verdict, place, check=(*guess, Verdict.STALE))
            again = Verdict.STALE

        def outcome() -> Outcome:
            """Waits for the votes of all ranks, and repeats its own until all are on one gather."""
            highest, earliest = first()
            while -(earliest // 2) < count:
                highest, earliest = self._deltas.vote(again, place)()
            return Outcome(Verdict(highest), bool(earliest % 2))

        return outcome
