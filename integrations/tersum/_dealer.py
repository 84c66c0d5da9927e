"""Deals the samples of one pass over a data set to ranks that come and go."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence


class Dealer:
    """Every rank has an equal one, and makes the same calls. Samples are positions in the pass."""

    def __init__(self, left: Iterable[Sequence[int]] = ()) -> None:
        """`left`: the ranges [start, stop) that have yet to be dealt."""
        self.left = [(start, stop) for start, stop in left if stop > start]
        self.held: dict[int, list[tuple[int, int]]] = {}  # by member, since the last settle()

    def deal(self, members: Sequence[int], batch_size: int, own: int) -> list[int]:
        """Deals one step, and returns the batch of the member `own`. It may be empty.

        The last two steps share what is left evenly, so that no batch is tiny.
        """
        total, ranks = sum(stop - start for start, stop in self.left), len(members)
        count = min(total, ranks * batch_size)
        if count < total < 2 * count:
            count = max(ranks, (total + 1) // 2)
        batch: list[int] = []
        for rank, member in enumerate(members):
            ranges = self._take((count + ranks - 1 - rank) // ranks)
            self.held.setdefault(member, []).extend(ranges)
            if member == own:
                batch = [position for start, stop in ranges for position in range(start, stop)]
        return batch

    def _take(self, count: int) -> list[tuple[int, int]]:
        taken = []
        while count:
            start, stop = self.left[0]
            end = min(stop, start + count)
            taken.append((start, end))
            self.left[:1] = [(end, stop)] if end < stop else []
            count -= end - start
        return taken

    def settle(self, took_part: Collection[int]) -> None:
        """The samples of these members have counted. Those of the others are dealt again."""
        held, self.held = self.held, {}
        lost = [one for member in held.keys() - took_part for one in held[member]]
        self.left = sorted(lost + self.left)
