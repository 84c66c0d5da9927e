"""Judges whether the ranks' replicas of variables differ, for all front ends.

A front end computes a digest of each variable on its device, and reduces a table of them to its
maxima over all ranks. Only an all-reduce is needed, so a rank in hvd.join() can take part.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any

from .._settings import variable

WAIVER = "TERSUM_CHECK_REPLICAS"
# A digest and a rank share an int64. The modulus is a prime, so that a digest's high bits count.
_DIGESTS, _RANKS = (1 << 43) - 57, 1 << 20


def mixed(words: Any, positions: Any, shift: Callable[[Any, int], Any] = operator.rshift) -> Any:
    """Returns integers whose sum is a variable's digest. It takes arrays of JAX or TensorFlow.

    words: the bits of the variable's elements in fp32, with infinity for each NaN.
    positions: 0, 1, 2 and so on, of the same type.
    """
    for factor in 0x2C1B3C6D, 0x297A2D39:
        words = ((words ^ shift(words, 15)) + positions) * factor
    return words ^ shift(words, 15)


def rows_of(digests: Sequence[int | None], rank: int = 0) -> list[int]:
    """Returns the int64 numbers of which differences() needs the maxima over all ranks.

    digests: this rank's digest of each variable, or None to leave it to the other ranks.
    """
    rows = []
    for digest in digests:
        both = () if digest is None else (digest % _DIGESTS, _DIGESTS - digest % _DIGESTS)
        rows += [one * _RANKS + (_RANKS - 1 - rank) for one in both] or [0, 0]
    return rows


def differences(maxima: Sequence[int]) -> dict[int, tuple[int, int]]:
    """Returns two ranks that differ for each variable that has such, by the variable's index.

    maxima: those of the ranks' results of rows_of(). An absent rank may count as zeros.
    """
    found = {}
    for index, pair in enumerate(zip(maxima[::2], maxima[1::2])):
        if sum(one // _RANKS for one in pair) > _DIGESTS:
            first, second = sorted(_RANKS - 1 - one % _RANKS for one in pair)
            found[index] = first, second
    return found


def table_of(digests: Sequence[int | None], is_final: bool = True) -> list[int]:
    """Returns the numbers of which compare() needs the maxima over all ranks.

    digests: as for rows_of().
    is_final: if it is true on any rank, a difference is an error.
    """
    return [int(variable(WAIVER) == "0"), int(is_final), *rows_of(digests)]


def compare(names: Sequence[str], maxima: Sequence[int], remedy: str) -> list[bool]:
    """Returns for each variable whether its replicas agree, or raises RuntimeError on all ranks.

    It is the check for a forgotten broadcast. If a rank has waived it, all variables agree.

    maxima: those of the ranks' results of table_of(). A rank in hvd.join() may count as zeros.
    remedy: the call that makes the replicas equal.
    """
    is_waived, must_agree, *rows = maxima
    different = {} if is_waived else differences(rows)
    if different and must_agree:
        others = f", as do {len(different) - 1} more variables" if len(different) > 1 else ""
        raise RuntimeError(
            f"{names[min(different)]} differs between the ranks after the first step{others}. "
            "Averaged gradients would never bring these replicas together: broadcast the weights "
            f"and the optimizer's state with {remedy}, before or right after the first step. If "
            f"the replicas are meant to differ, set the environment variable {WAIVER}=0"
        )
    return [index not in different for index in range(len(names))]
