"""Checks, once for each variable, that the ranks which average its gradient have the same one."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from tersum._exchange.replicas import compare, table_of

from .._basics import Max
from . import calls
from .sources import Source
from .vote import digest as digest_of_text

_REMEDY = "hvd.callbacks.BroadcastGlobalVariablesCallback(0) or hvd.broadcast_variables()"

# These callbacks will broadcast after a train function's first call, which may take many steps.
coming_broadcasts: weakref.WeakSet[Any] = weakref.WeakSet()


def note_broadcast(sources: Iterable[Source], process_set: Any) -> None:
    """Notes that the ranks of a process set get the same values of these variables."""
    for source in sources:
        source.broadcast_among = set(process_set.ranks) if process_set.process_set_id else None


class Replicas:
    """Follows the variables of an optimizer, or of all tapes, until their replicas agree.

    An optimizer compares a variable when it applies its gradient for the second time. In a pass, a
    program may have shifted the weights on purpose, as SAM does, and a tape sees only passes. So a
    tape is content once the replicas were equal, or have been broadcast. Otherwise it takes the
    second step to begin when it gets the same list of variables again, and they have changed.
    """

    def __init__(self, process_set: Any, remedy: str = _REMEDY) -> None:
        self._process_set, self._remedy = process_set, remedy
        # For tapes, and for the calls that apply.
        self._agreed: list[weakref.WeakSet[Source]] = [weakref.WeakSet(), weakref.WeakSet()]
        # A variable's first digest in each list that it has been in, or under None when applied.
        self._first: weakref.WeakKeyDictionary[Source, dict[int | None, int]] = (
            weakref.WeakKeyDictionary()
        )
        self._noted: dict[Source, int] = {}

    def is_open(self, source: Source, applies: bool) -> bool:
        """Returns whether a variable's replicas are yet to be compared."""
        if not source.is_variable or source.may_differ or source in self._agreed[applies]:
            return False
        ranks = source.broadcast_among
        return applies or not (ranks is None or ranks.issuperset(self._process_set.ranks))

    def check(
        self,
        sources: Sequence[Source],
        digests: Sequence[int],
        kinds: Sequence[type],
        applies: bool,
        name: str | None = None,
    ) -> None:
        """Raises RuntimeError on all ranks if variables differ in their second step. Collective.

        kinds: the type of each variable's reduced gradient.
        """
        use = None if applies else hash(tuple(sources))
        now = {
            source: digest
            for source, digest, kind in zip(sources, digests, kinds)
            if self.is_open(source, applies) and kind is not type(None)
        }
        before = self._first_digests(now, use)
        is_second = bool(before) and (applies or any(now[s] != before[s] for s in before))
        is_final = is_second and not coming_broadcasts
        own = [None if is_final and s not in before else now.get(s) for s in sources]
        table = np.array(table_of(own, is_final), np.int64)
        (maxima,) = calls.allreduce([table], Max, self._process_set, name)
        agree = compare([source.name for source in sources], maxima.tolist(), self._remedy)
        for source, digest, kind, is_so in zip(sources, own, kinds, agree):
            # A GPU adds the rows of a sparse gradient in any order, which changes last bits.
            is_enough = source in before or not applies or kind is not np.ndarray
            if is_so and is_enough and digest is not None:
                self._agreed[applies].add(source)

    def note_update(self, sources: Iterable[Source], digest_of: Callable[[Source], int]) -> None:
        """Notes the variables that an update has changed for the first time, with their digests.

        If a vote shows these to be equal, their second update needs no check(), which blocks.
        """
        for source in sources:
            if self.is_open(source, True) and None not in self._first.get(source, ()):
                self._first.setdefault(source, {})[None] = self._noted[source] = digest_of(source)

    def is_due(self, source: Source) -> bool:
        """Returns whether the next update of a variable must compare it, whatever noted() shows."""
        is_open = self.is_open(source, True) and source not in self._noted
        return is_open and None in self._first.get(source, ())

    def noted(self) -> int:
        """Returns a hash of what note_update() has noted since the last take_noted()."""
        return digest_of_text(repr(sorted((s.name, one) for s, one in self._noted.items())))

    def take_noted(self, are_equal: bool) -> None:
        """Takes the result of the vote on noted()."""
        self._agreed[True].update(self._noted if are_equal else ())
        self._noted.clear()

    def _first_digests(self, now: Mapping[Source, int], use: int | None) -> dict[Source, int]:
        """Returns the first digests of the variables that have had this use, and notes the rest."""
        before = {}
        for source, digest in now.items():
            uses = self._first.setdefault(source, {})
            if use in uses:
                before[source] = uses[use]
            uses.setdefault(use, digest)
        return before
