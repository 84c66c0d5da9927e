"""Decides which pieces of gradients share a message, and when it is safe to wait for one.

The library fuses pieces with neighbouring positions into buckets, if they have the same owner and
compressor. A piece may be held back until the rest of its bucket has been submitted.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence

from ... import _settings

_SMALL = 4096  # smaller pieces, in bytes, stay uncompressed unless TERSUM_COMPRESS_MIN_BYTES is set
_DEVICE_SLICE = 32 << 20  # the most bytes that the library chooses for a slice on GPUs


def bucket_bytes(wanted: int) -> int:
    """Returns `wanted`, but at least 1 and at most TERSUM_BUCKET_BYTES, by default 25 MiB."""
    return max(1, int(min(wanted, _settings.number("TERSUM_BUCKET_BYTES"))))


def stubs_of(sizes: Sequence[int], parameters: Sequence[str], bucket: int) -> dict[int, int]:
    """Returns the small pieces of large parameters, each with its parameter's largest piece.

    The border between two ranks cuts such a stub off, as in the middle layer of a Llama. If it
    waited for the rest of a bucket, its whole gradient would have to stay in memory.

    sizes, parameters: The bytes of each piece, and its parameter. The result has their indices.
    bucket: The bytes from which on a piece shares no message.
    """
    stubs = {}
    for _, run in itertools.groupby(range(len(sizes)), parameters.__getitem__):
        pieces = list(run)
        largest = max(pieces, key=sizes.__getitem__)
        stubs.update({at: largest for at in pieces if sizes[at] < bucket <= sizes[largest]})
    return stubs


def positions(
    sizes: Sequence[int],
    owners: Sequence[int],
    by_owner: bool,
    stubs: Mapping[int, int] | None = None,
) -> list[int]:
    """Returns a position for each piece of a gradient. Neighbours may then share a message.

    Lower positions have priority. Pieces below 4096 bytes get the lowest, grouped by owner.

    sizes: The bytes of each piece, in the order of the forward pass.
    owners: The rank that receives each piece's sum, or -1 for all ranks.
    by_owner: If True, the larger pieces are grouped by owner too, and each owner's pieces are in
        reverse order, as the backward pass computes them. Otherwise the larger ones keep their
        order.
    stubs: A result of stubs_of(), for `by_owner`. Each stub follows its largest piece. So it lies
        among the pieces of another owner, and travels alone.
    """
    count = len(sizes)
    if not by_owner:
        pairs = enumerate(zip(sizes, owners))
        return [owner + 1 if size < _SMALL else 2 * count + at for at, (size, owner) in pairs]

    def order_of(index: int) -> tuple[bool, int, int, bool]:
        """Returns the key by which a piece is sorted."""
        leader = (stubs or {}).get(index, index)
        return sizes[leader] >= _SMALL, owners[leader], -leader, index != leader

    return _places_in(sorted(range(count), key=order_of))


def _places_in(order: Sequence[int]) -> list[int]:
    """Inverts a permutation: returns the position of each index in `order`."""
    return sorted(range(len(order)), key=order.__getitem__)


def _largest_bucket(chosen: int) -> float:
    """Returns an upper bound of the bytes that the library fuses into one bucket.

    It is infinite with TERSUM_PLAN=auto. Otherwise it is `chosen`, the bucket size that the
    exchange asked for. If that is 0, it is the larger of the configured bucket and slice sizes.
    """
    if _settings.variable("TERSUM_PLAN") == "auto":
        return math.inf
    return chosen or max(
        _settings.number("TERSUM_BUCKET_BYTES"),
        _settings.number("TERSUM_DEVICE_SLICE_BYTES") or _DEVICE_SLICE,
    )


class Companions:
    """Tracks which gradient pieces were submitted in a step, to tell which are safe to wait for.

    The library holds a piece back until all pieces of its bucket have been submitted.
    """

    def __init__(
        self, sizes: Sequence[int], owners: Sequence[int], places: Sequence[int], chosen: int
    ) -> None:
        """Works out which pieces may share a bucket with each piece. None is submitted yet.

        sizes: The bytes of each piece. The other methods take indices into this sequence.
        owners: The rank that receives each piece's sum, or -1 for all ranks.
        places: Each piece's position, as positions() returns it.
        chosen: The bucket size in bytes that the exchange asked for, or 0 for the default.
        """
        order = sorted(range(len(sizes)), key=places.__getitem__)
        self._places = _places_in(order)
        self._missing = bytearray(b"\1") * len(order)  # indexed by position
        self._ranges = [(0, len(order))] * len(order)
        if _settings.variable("TERSUM_POLICY") == "dear":
            return  # Under this policy no slice finishes before all have started.
        reach, first = _largest_bucket(chosen), 0
        starts = [0, *itertools.accumulate(sizes[index] for index in order)]
        for _, run in itertools.groupby(order, owners.__getitem__):
            end = first + len(list(run))
            for place in range(first, end):
                low = bisect.bisect_left(starts, starts[place + 1] - reach, first, place)
                high = bisect.bisect_right(starts, starts[place] + reach, place + 2, end + 1) - 1
                self._ranges[place] = low, high
            first = end

    def begin_step(self) -> None:
        """Marks all pieces as not submitted."""
        self._missing = bytearray(b"\1") * len(self._missing)

    def note_submitted(self, indices: Iterable[int]) -> None:
        """Notes that these pieces have been handed to the library."""
        for index in indices:
            self._missing[self._places[index]] = 0

    def are_complete(self, indices: Iterable[int]) -> bool:
        """Returns whether these pieces, and all that may share a bucket with them, were submitted.

        If so, their sums will arrive even if nothing more is submitted.
        """
        return all(self._missing.find(1, *self._ranges[self._places[at]]) < 0 for at in indices)
