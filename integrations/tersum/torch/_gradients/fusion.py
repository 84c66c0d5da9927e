"""Decides which pieces of gradients share a message, and when it is safe to wait for one.

The library fuses pieces with neighbouring positions into buckets, if they have the same owner and
compressor. A piece may be held back until the rest of its bucket has been submitted.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from ... import _settings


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

    Lower positions have priority. Pieces that are by default too small to be compressed get the
    lowest, grouped by owner.

    sizes: The bytes of each piece, in the order of the forward pass.
    owners: The rank that receives each piece's sum, or -1 for all ranks.
    by_owner: If True, the larger pieces are grouped by owner too, and each owner's pieces are in
        reverse order, as the backward pass computes them. Otherwise the larger ones keep their
        order.
    stubs: A result of stubs_of(), for `by_owner`. Each stub follows its largest piece. So it lies
        among the pieces of another owner, and travels alone.
    """
    # Stored states depend on the positions, so these do not follow the variable itself.
    count, small = len(sizes), _settings.default("TERSUM_COMPRESS_MIN_BYTES")
    if not by_owner:
        pairs = enumerate(zip(sizes, owners))
        return [owner + 1 if size < small else 2 * count + at for at, (size, owner) in pairs]

    def order_of(index: int) -> tuple[bool, int, int, bool]:
        """Returns the key by which a piece is sorted."""
        leader = (stubs or {}).get(index, index)
        return sizes[leader] >= small, owners[leader], -leader, index != leader

    return _places_in(sorted(range(count), key=order_of))


def _places_in(order: Sequence[int]) -> list[int]:
    """Inverts a permutation: returns the position of each index in `order`."""
    return sorted(range(len(order)), key=order.__getitem__)


class Companions:
    """Tracks which gradient pieces were submitted in a step, to tell which are safe to wait for.

    The library holds a piece back until all pieces of its bucket have been submitted.
    """

    def __init__(self, buckets: Sequence[int]) -> None:
        """Begins a step in which no piece has been submitted.

        buckets: The bucket of each piece, as the exchange's plan has it. The other methods take
            indices into this sequence.
        """
        self._buckets = buckets
        self._missing = Counter(buckets)  # the pieces of each bucket that are yet to come

    def note_submitted(self, indices: Iterable[int]) -> None:
        """Notes that these pieces have been handed to the library. Each comes once in a step."""
        self._missing.subtract(self._buckets[index] for index in indices)

    def are_complete(self, indices: Iterable[int]) -> bool:
        """Returns whether these pieces, and all that share a bucket with them, were submitted.

        If so, their sums will arrive even if nothing more is submitted.
        """
        return not any(self._missing[self._buckets[index]] for index in indices)
