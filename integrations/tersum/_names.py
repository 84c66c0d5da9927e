"""Matches parameter names against patterns, and against names with other wrappers.

torch.compile(), activation checkpointing and FSDP each insert a component into a name, as in
"layers._orig_mod.weight". The library matches such names inside a saved exchange, in
saved_names.cpp.
"""

from __future__ import annotations

import fnmatch
import functools
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TypeVar

T = TypeVar("T")

_WRAPPERS = re.compile(r"\.(?:_fsdp_wrapped_module|_checkpoint_wrapped_module|_orig_mod)\b")


@functools.cache
def pattern_of(glob: str) -> re.Pattern[str]:
    """Compiles a pattern of names. As in the library's rules, only * and ? are wildcards."""
    return re.compile(fnmatch.translate(glob.replace("[", "[[]")))


def without_wrappers(name: str) -> str:
    """Returns a name as it was before FSDP, activation checkpointing or torch.compile()."""
    return ".".join(filter(None, _WRAPPERS.sub("", f".{name}").split(".")))


def present_names(saved: Iterable[str], names: Iterable[str]) -> dict[str, str]:
    """Maps each of the `saved` names to the one of `names` that differs from it only in wrappers.

    A saved name maps to itself if it is among `names`, or if there is no match or more than one.
    """
    found, present = {name: name for name in saved}, set(names)
    old, new = found.keys() - present, present - found.keys()
    counts = Counter(map(without_wrappers, [*old, *new] if old else []))
    by_plain = {without_wrappers(name): name for name in new} if old else {}
    for name in old:
        if counts[plain := without_wrappers(name)] == 2:
            found[name] = by_plain.get(plain, name)
    return found


def renamed(saved: Mapping[str, T], names: Iterable[str]) -> dict[str, T]:
    """Returns the values of `saved` under the keys that present_names() finds among `names`."""
    keys = present_names(saved, names)
    return {keys[name]: value for name, value in saved.items()}
