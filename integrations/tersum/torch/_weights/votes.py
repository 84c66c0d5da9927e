"""Lets the ranks agree on what an all-gather of weights is for, and on whether a guess was right.

A vote goes with each all-gather outside of the backward pass, whatever its reason. So votes meet
their counterparts even if one rank calls unshard() where the others let the forward pass gather.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import NamedTuple

from .delta import Deltas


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


def cast(deltas: Deltas, verdict: Verdict, goes_on: bool = False) -> Callable[[], Outcome]:
    """Starts the vote on the present all-gather of `deltas`. Collective.

    Returns a function that waits for the outcome. A rank that says OTHER need not call it.

    goes_on: Whether this rank starts the next guess before it has the outcome.
    """
    # Both numbers begin with the count of all-gathers, so their maxima tell the highest count and
    # the lowest. Counts differ after one rank has gathered by hand what the others have gathered
    # in the backward pass, without a vote.
    count = deltas.count
    numbers = len(Verdict) * count + verdict, -2 * count + goes_on
    first = deltas.vote(*numbers)

    def outcome() -> Outcome:
        """Waits for the votes of all ranks, and skips those on earlier all-gathers."""
        high, low = first()
        while -(low // 2) < count:
            high, low = deltas.vote(*numbers)()
        if high // len(Verdict) > count:  # such a rank's vote on this all-gather has been spent
            return Outcome(Verdict.OTHER, False)
        return Outcome(Verdict(high % len(Verdict)), bool(low % 2))

    return outcome
