"""Deals the samples of one pass over a data set to ranks that come and go."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence


class Dealer:
    """Every rank has an equal one, and makes the same calls. Samples are positions in the pass."""

    def __init__(self, left: Iterable[Sequence[int]] = ()) -> None:
        """`left`: the ranges [start, stop) that have yet to be dealt."""
        self.left = [(start, stop) for start, stop in left if stop > start]
        self.held: dict[int, list[tuple[int, int]]] = {}  # by member, since the last settle()
        self.has_left_out = False  # a member, in the last step

    def __copy__(self) -> Dealer:
        twin = Dealer(self.left)
        twin.held = {member: list(ranges) for member, ranges in self.held.items()}
        return twin

    def deal(
        self, members: Sequence[int], batch_size: int, own: int, rank: int = 0, ranks: int = 1
    ) -> list[int]:
        """Deals one step, and returns the batch of a `rank` of the member `own`. It may be empty.

        The last two steps share what is left evenly, so that no batch is tiny. A member gets
        samples for all its `ranks` or for none. So a rest that is too small for one goes with the
        step before.
        """
        total, everybody = sum(stop - start for start, stop in self.left), len(members) * ranks
        count = min(total, everybody * batch_size)
        if count < total < 2 * count:
            count = max(everybody, (total + 1) // 2)
        if total - count < ranks:
            count = total
        working = max(1, min(len(members), count // ranks))
        self.has_left_out = working < len(members)
        batch: list[int] = []
        for index, member in enumerate(members[:working]):
            shares = [
                self._take((count + working * ranks - 1 - seat) // (working * ranks))
                for seat in range(index * ranks, (index + 1) * ranks)
            ]
            self.held.setdefault(member, []).extend(one for share in shares for one in share)
            if member == own:  # only a checkpoint of smaller members leaves a rank without one
                ranges = shares[rank] or shares[0]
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
