"""Finds replicas that differ although their gradients are averaged, for Horovod and JAX.

A front end computes a digest of each variable on its device, when the second step begins, and
compare() judges them.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any

from .._settings import variable

WAIVER = "TERSUM_CHECK_REPLICAS"
_DIGESTS = 1 << 32


def mixed(words: Any, positions: Any, shift: Callable[[Any, int], Any] = operator.rshift) -> Any:
    """Returns integers whose sum is a variable's digest. It takes the arrays of any framework.

    words: the bits of the variable's elements in fp32, with infinity for each NaN.
    positions: 0, 1, 2 and so on, of the same type.
    """
    for factor in 0x2C1B3C6D, 0x297A2D39:
        words = ((words ^ shift(words, 15)) + positions) * factor
    return words ^ shift(words, 15)


def table_of(digests: Sequence[int | None], is_final: bool = True) -> list[int]:
    """Returns the numbers of which compare() needs the maxima over all ranks.

    digests: this rank's digest of each variable, or None to leave it to the other ranks.
    is_final: if it is true on any rank, a difference is an error.
    """
    table = [int(variable(WAIVER) == "0"), int(is_final)]
    for digest in digests:
        table += [0, 0] if digest is None else [digest % _DIGESTS, _DIGESTS - digest % _DIGESTS]
    return table


def compare(names: Sequence[str], maxima: Sequence[int], remedy: str) -> list[bool]:
    """Returns for each variable whether its replicas agree, or raises RuntimeError on all ranks.

    If a rank has waived the check, all variables count as agreeing.

    maxima: those of the ranks' results of table_of(). A rank in hvd.join() may count as zeros.
    remedy: the call that makes the replicas equal.
    """
    is_waived, must_agree, *table = maxima
    agree = [bool(is_waived or a + b <= _DIGESTS) for a, b in zip(table[::2], table[1::2])]
    different = [name for name, is_so in zip(names, agree) if not is_so]
    if different and must_agree:
        others = f", as do {len(different) - 1} more variables" if different[1:] else ""
        raise RuntimeError(
            f"{different[0]} differs between the ranks when the second step begins{others}. "
            "Averaged gradients would never bring these replicas together: broadcast the weights "
            f"and the optimizer's state with {remedy}, before or right after the first step. If "
            f"the replicas are meant to differ, set the environment variable {WAIVER}=0"
        )
    return agree
