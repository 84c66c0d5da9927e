"""Cuts parameters into pieces, and names these for rules and for saved state."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from typing import NamedTuple

import torch

from ...._exchange.plan import Segment
from ..rules import Choice, Rule, rules_of, with_rules

EVERY_RANK = -1


class Piece(NamedTuple):
    """A range of a flattened parameter from `start` on, and the rank that receives its sum."""

    parameter: str
    start: int
    shape: tuple[int, ...]
    dtype: torch.dtype
    owner: int = EVERY_RANK
    whole_shape: tuple[int, ...] = ()  # that of the parameter, once cut() has cut it

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def name(self) -> str:
        """The piece's name in the exchange, which is "parameter@start"."""
        return f"{self.parameter}@{self.start}"

    @property
    def segment(self) -> Segment:
        """Where the piece lies in the rows of its parameter."""
        return Segment(self.parameter, self.size, self.whole_shape or self.shape, self.start)


def cut(whole: Piece, ranges: Iterable[tuple[int, int, int]]) -> list[Piece]:
    """Returns the non-empty parts of the parameter `whole` that lie in each of `ranges`.

    A part is one-dimensional, unless it is the whole parameter.

    ranges: Each is (start, stop, rank that receives the sum). The bounds count elements from the
        parameter's first one, and may lie outside it.
    """
    pieces = []
    for start, stop, owner in ranges:
        size = min(stop, whole.size) - max(start, 0)
        if size > 0:
            shape = whole.shape if size == whole.size else (size,)
            part = whole._replace(start=max(start, 0), shape=shape, whole_shape=whole.shape)
            pieces.append(part._replace(owner=owner))
    return pieces


def choice_for(choice: Choice) -> Choice:
    """Returns `choice` with "@*" appended to each rule's pattern.

    A rule for a parameter's name then matches its pieces, which are named "parameter@start".
    """
    return with_rules(choice, [Rule(f"{glob}@*", spec) for glob, spec in rules_of(choice)])


def layout_of(pieces: Iterable[Piece]) -> str:
    """Returns the parameter, start and size of each piece as JSON, for saved state."""
    return json.dumps([[one.parameter, one.start, one.size] for one in pieces])


def pieces_of(layout: str) -> list[Piece]:
    """Parses a result of layout_of() into flat float32 pieces without owners."""
    return [Piece(name, start, (size,), torch.float32) for name, start, size in json.loads(layout)]
