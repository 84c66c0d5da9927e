"""Turns the evidence of all ranks into one verdict on the open backward passes."""

from __future__ import annotations

import enum
from typing import NamedTuple

import torch
from torch import Tensor

from .evidence import Evidence, Reason
from .parts import Parts, Way


class Doubt(RuntimeError):  # noqa: N818
    """Says that a loop harms a compressor's state, which cannot be dropped. All ranks raise it."""

    def __init__(self, reason: str) -> None:
        """Adds the remedy to `reason`."""
        super().__init__(
            f"{reason}. So Tersum cannot tell which gradients the compressor's state should hold. "
            'Use a compressor without state, such as "preset:lean"'
        )
        self.reason = reason


class _Row(enum.IntEnum):
    """The rows of a vote, which has a column for each part. The first ones are about all parts.

    A row for each Reason follows them.
    """

    HURRIES = 0  # This rank knows the verdict, and need not wait for the others.
    SETTLED = 1  # No part of this rank is pending.
    UNFOLLOWED = 2
    OVERFLOWED = 3
    CHANGED = 4
    USED = 5
    ESTABLISHED = 6
    PENDING = 7
    KEPT = 8
    CLEARED = 9
    LACKS_STEP = 10  # This rank could not roll it back, if all parts are undone.
    LACKS_COPY = 11
    LACKS_OWN_STEP = 12  # The same, if only some parts are undone.
    LACKS_OWN_COPY = 13


_ROW_OF = {reason: row for row, reason in enumerate(Reason, len(_Row))}
ROWS = len(_Row) + len(Reason)  # of a vote
_UNEQUAL = "only some ranks have cleared the gradients of a backward pass"

_Votes = dict[int, set[int]]


class Verdict(NamedTuple):
    """Says what becomes of the open parts. Those that it does not name have been used."""

    kept: set[int]  # They stay open, since the program adds the next pass to their gradients.
    ways: dict[int, Way]  # They are undone.
    is_any_used: bool = True
    is_whole: bool = False  # The undone parts are all open parts.
    has_overflowed: bool = False  # They were cleared after an overflow, and so are of no use.
    doubt: Reason | None = None
    is_exact: bool = True  # All state is as it was before the undone passes.
    has_marked_state: bool = False  # In a doubt, all ranks have the state before the open passes.


def _votes_on(evidence: Evidence, parts: Parts) -> _Votes:
    """Returns what this rank has seen of the open parts."""
    opened = parts.open()
    votes: _Votes = {_ROW_OF[reason]: {0} for reason in evidence.doubts}
    if not (pending := evidence.pending & opened):
        is_usual = evidence.factors.is_steady and not evidence.is_unusual
        if is_usual and not (votes or evidence.follows_undo):
            votes[_Row.HURRIES] = {0}
        return {**votes, _Row.SETTLED: {0}, _Row.USED: evidence.used & opened}
    has_overflowed = evidence.empty and (evidence.skipped & pending or evidence.has_overflowed())
    return {
        **votes,
        _Row.UNFOLLOWED: set() if evidence.is_followed else {0},
        _Row.OVERFLOWED: {0} if has_overflowed else set(),
        _Row.CHANGED: {0} if evidence.has_changed else set(),
        _Row.USED: evidence.used,
        _Row.ESTABLISHED: evidence.established,
        _Row.PENDING: pending,
        _Row.KEPT: pending - evidence.empty,
        _Row.CLEARED: evidence.cleared & pending,
    }


def table_of(evidence: Evidence | None, parts: Parts) -> Tensor:
    """Returns this rank's vote. Without `evidence` it says only how passes could be undone."""
    votes = {} if evidence is None else _votes_on(evidence, parts)
    rows = (_Row.LACKS_STEP, _Row.LACKS_COPY), (_Row.LACKS_OWN_STEP, _Row.LACKS_OWN_COPY)
    for part in () if _Row.HURRIES in votes else parts.open():
        for is_whole, pair in zip((True, False), rows, strict=True):
            for row, is_possible in zip(pair, parts.ways(part, is_whole), strict=True):
                votes.setdefault(row, set()).update([] if is_possible else [part])
    table = torch.zeros(ROWS, max(1, len(parts.parameters)), dtype=torch.uint8, device="cpu")
    for number, named in votes.items():
        table[number, list(named)] = 1
    return table


def hurries(table: Tensor) -> bool:
    """Returns whether a rank of this vote need not wait for the others.

    If it does not wait, all ranks must judge None in place of the table.
    """
    return bool(table[_Row.HURRIES, 0])


def require_agreement(table: Tensor) -> None:
    """Raises Doubt if, by the vote of all replicas, some have cleared what others have applied."""
    if not table[_Row.OVERFLOWED, 0] and table[_Row.USED].logical_and(table[_Row.CLEARED]).any():
        raise Doubt(_UNEQUAL)


def _ways(cleared: set[int], votes: _Votes, is_whole: bool) -> dict[int, Way]:
    """Returns for each of the cleared parts the best way in which all ranks can undo it."""
    lacks_step = votes[_Row.LACKS_STEP if is_whole else _Row.LACKS_OWN_STEP]
    lacks_copy = votes[_Row.LACKS_COPY if is_whole else _Row.LACKS_OWN_COPY]
    ways = dict.fromkeys(cleared, Way.ROLL_BACK)
    ways.update(dict.fromkeys(cleared & lacks_step, Way.LOAD_COPY))
    ways.update(dict.fromkeys(cleared & lacks_step & lacks_copy, Way.DROP))
    return ways


def verdict_of(table: Tensor, parts: Parts) -> Verdict:
    """Returns the verdict of all ranks' vote. Raises Doubt if they have cleared differently."""
    if parts.is_replicated:
        require_agreement(table)
    votes = {row: set(named.nonzero().flatten().tolist()) for row, named in enumerate(table)}
    doubt = next((reason for reason, row in _ROW_OF.items() if votes[row]), None)
    if doubt is not None or votes[_Row.SETTLED]:
        has_marked_state = votes[_Row.LACKS_STEP].isdisjoint(votes[_Row.LACKS_COPY])
        return Verdict(set(), {}, doubt=doubt, has_marked_state=has_marked_state)
    opened, pending = parts.open(), votes[_Row.PENDING] - votes[_Row.USED]
    kept, is_any_used = pending & votes[_Row.KEPT], bool(votes[_Row.USED] & opened)
    if kept & votes[_Row.CLEARED] & votes[_Row.ESTABLISHED]:
        raise Doubt(_UNEQUAL)
    # Beside gradients that are kept or used, a zero one proves nothing by itself.
    needs_proof = kept or (is_any_used and parts.is_replicated)
    cleared = pending & votes[_Row.CLEARED] - kept if needs_proof else pending
    doubt = Reason.BY_HAND if cleared and votes[_Row.CHANGED] else None
    if kept and parts.is_replicated:  # Parts that are zero or lack an optimizer wait with them.
        kept = opened - votes[_Row.USED] - cleared
    if not cleared or votes[_Row.UNFOLLOWED]:  # Without an optimizer, it was applied if at all.
        return Verdict(kept, {}, is_any_used, doubt=doubt)
    is_whole, has_overflowed = not (is_any_used or votes[_Row.KEPT]), bool(votes[_Row.OVERFLOWED])
    ways = _ways(opened if is_whole else cleared & opened, votes, is_whole)
    inexact = {Way.DROP} if parts.copies_whole_state(is_whole) else {Way.DROP, Way.LOAD_COPY}
    if not (is_exact := inexact.isdisjoint(ways.values())):
        if has_overflowed:  # These gradients were true ones.
            return Verdict(kept, {}, is_any_used, doubt=doubt)
        doubt = doubt or Reason.TOO_MANY
    return Verdict(kept, ways, is_any_used, is_whole, has_overflowed, doubt, is_exact)
