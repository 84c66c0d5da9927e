"""Checks, once for each variable, that the ranks which average its gradient have the same one."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from tersum._exchange.replicas import compare, table_of

from .._basics import Max
from . import calls
from .sources import Source

_REMEDY = "hvd.callbacks.BroadcastGlobalVariablesCallback(0) or hvd.broadcast_variables()"

# These callbacks will broadcast after a train function's first call, which may take many steps.
coming_broadcasts: weakref.WeakSet[Any] = weakref.WeakSet()


class Replicas:
    """Follows the variables of an optimizer, or of all tapes, until their replicas agree.

    An optimizer's second step begins when it applies a variable's gradient again. A tape does not
    see the updates, and a step may ask for several gradients. So its second step begins when it
    gets the same list of variables again, and they have changed.
    """

    def __init__(self) -> None:
        self._agreed: weakref.WeakSet[Source] = weakref.WeakSet()
        # A variable's first digest in each list that it has been in, or under None when applied.
        self._first: weakref.WeakKeyDictionary[Source, dict[int | None, int]] = (
            weakref.WeakKeyDictionary()
        )

    def is_open(self, source: Source) -> bool:
        """Returns whether a variable's replicas are yet to be compared."""
        return source.is_variable and not source.may_differ and source not in self._agreed

    def check(
        self,
        sources: Sequence[Source],
        digests: Sequence[int],
        kinds: Sequence[type],
        applies: bool,
        process_set: Any,
    ) -> None:
        """Raises RuntimeError on all ranks if variables differ in their second step. Collective.

        kinds: the type of each variable's reduced gradient.
        """
        use = None if applies else hash(tuple(sources))
        now = {
            source: digest
            for source, digest, kind in zip(sources, digests, kinds)
            if self.is_open(source) and kind is not type(None)
        }
        before = self._first_digests(now, use)
        is_second = bool(before) and (applies or any(now[s] != before[s] for s in before))
        is_final = is_second and not coming_broadcasts
        own = [None if is_final and s not in before else now.get(s) for s in sources]
        (maxima,) = calls.allreduce([np.array(table_of(own, is_final), np.int64)], Max, process_set)
        agree = compare([source.name for source in sources], maxima.tolist(), _REMEDY)
        for source, kind, is_so in zip(sources, kinds, agree):
            # A GPU adds the rows of a sparse gradient in any order, which changes last bits.
            has_begun_equal = source in now and kind is not np.ndarray and not is_final
            if is_so and (source in before or has_begun_equal):
                self._agreed.add(source)

    def _first_digests(self, now: Mapping[Source, int], use: int | None) -> dict[Source, int]:
        """Returns the first digests of the variables that have had this use, and notes the rest."""
        before = {}
        for source, digest in now.items():
            uses = self._first.setdefault(source, {})
            if use in uses:
                before[source] = uses[use]
            uses.setdefault(use, digest)
        return before
