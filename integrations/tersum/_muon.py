"""Finds the process's Muon optimizers of PyTorch, and the parameters that they update with Muon.

Muon has many implementations, so it goes by the names of the class and its bases.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from . import _optimizers
from ._exchange.muon import is_named_after_muon

_other_references: list[int] = []  # to each class of Muon, after the last search


def is_muon(optimizer: Any) -> bool:
    """Returns whether the class of an optimizer, or one of its bases, is named after Muon."""
    return is_named_after_muon(type(optimizer))


def matrices_of(optimizer: Any) -> list[Tensor]:
    """Returns the parameters that an optimizer updates with Muon, which may be none.

    Implementations that also have AdamW mark each parameter group, or each parameter's state.
    """
    if not is_muon(optimizer):
        return []
    states = vars(optimizer).get("state", {})  # Under overlap(), the attribute waits.
    return [
        parameter
        for group in getattr(optimizer, "param_groups", ())
        if group.get("muon", group.get("use_muon", True))
        for parameter in group["params"]
        if not isinstance(own := states.get(parameter), Mapping) or own.get("use_muon", True)
    ]


def _classes(base: type = Optimizer, is_named: bool = False) -> list[type]:
    """Returns the subclasses of `base` whose objects are Muons."""
    found = []
    children: list[type] = type.__subclasses__(base)
    for kind in children:
        is_own = is_named or "muon" in kind.__name__.lower()
        found += [kind] * is_own + _classes(kind, is_own)
    return found


def _count_other_references() -> list[int]:
    """Returns for each class of Muon the number of references that no known object of it holds."""
    known = [id(type(one)) for one in _optimizers.living(with_wrappers=True)]
    return [sys.getrefcount(kind) - known.count(id(kind)) for kind in _classes()]


def living(known: Iterable[Any] = ()) -> list[Any]:
    """Returns the Muons of the process, also those inside other optimizers, and among `known`.

    It needs no patch of PyTorch, and is quick enough for each step. Every object refers to its
    class, so the heap is searched only if a class has references that were not there before.
    """
    if _count_other_references() != _other_references:
        _optimizers.search()
        _other_references[:] = _count_other_references()
    found = {id(one): one for one in (*_optimizers.living(with_wrappers=True), *known)}
    return list(filter(is_muon, found.values()))


def names_among(named: Iterable[tuple[str, Tensor]], optimizers: Iterable[Any]) -> list[str]:
    """Returns the names of those parameters that a Muon of living(optimizers) updates."""
    matrices = {one for muon in living(optimizers) for one in matrices_of(muon)}
    return [name for name, parameter in named if parameter in matrices]
