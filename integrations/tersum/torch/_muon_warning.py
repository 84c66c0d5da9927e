"""Tells the user if Muon gets gradients with so few bits that it learns more slowly.

docs/reference/performance.md has the measurements.
"""

from __future__ import annotations

import collections
import itertools
import types
from collections.abc import Collection, Iterable
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from .._library import Error
from ._agreement import written_out
from ._compressed import compressed_bytes
from ._gradients import rules
from ._wrappers import is_deepspeed

_WARNING = "Warning: Muon learns more slowly with fewer than 8 bits. preset:muon avoids that"
_ENOUGH_BITS = 8
_MOST_LEVELS, _MOST_MEMBERS = 6, 1000  # A wrapper may also refer to a trainer and all its data.
_LEAVES = torch.Tensor, torch.nn.Module, type, types.ModuleType, types.FunctionType
_warned = WeakIdKeyDictionary()  # the optimizers that a warning has been about


def _with_inner(optimizers: Iterable[Any]) -> list[Any]:
    """Returns the optimizers and those that they hold, in any container or other object."""
    found = {id(one): one for one in optimizers}
    level, seen = list(found.values()), set(found)
    for _ in range(_MOST_LEVELS):
        level = [one for owner in level for one in _held_by(owner) if id(one) not in seen]
        seen.update(map(id, level))
        found.update((id(one), one) for one in level if issubclass(type(one), Optimizer))
    return list(found.values())


def _held_by(owner: Any) -> Collection[Any]:
    """Returns the members of a container, or the attributes that may lead to an optimizer."""
    kind = type(owner)  # isinstance() would run the code of a proxy.
    if issubclass(kind, _LEAVES):
        return ()
    if issubclass(kind, (dict, list, tuple, set, frozenset, collections.deque)):
        members = owner.values() if issubclass(kind, dict) else owner
        return list(itertools.islice(members, _MOST_MEMBERS))
    try:
        attributes = object.__getattribute__(owner, "__dict__")
    except AttributeError:
        return ()
    return [one for name, one in attributes.items() if name not in ("state", "param_groups")]


def _matrices_of(optimizer: Any) -> list[torch.Tensor]:
    """Returns the parameters that this optimizer updates with Muon.

    Muon has many implementations, so it goes by the names of the class and its bases. Those that
    also have AdamW mark each parameter group.
    """
    if not any("muon" in kind.__name__.lower() for kind in type(optimizer).__mro__):
        return []
    groups = [one for one in optimizer.param_groups if one.get("muon", one.get("use_muon", True))]
    return [parameter for group in groups for parameter in group["params"]]


def _has_few_bits(spec: str) -> bool:
    """Returns whether a valid spec sends fewer bits for an element than Muon needs."""
    method = written_out(spec).partition("+")[0]
    sample = torch.empty(1 << 14, dtype=torch.float32, device="cpu")
    try:
        return 8 * compressed_bytes(method, sample) < _ENOUGH_BITS * len(sample)
    except Error:  # Methods with a state or with rounds of their own all send far less.
        return True


def _specs_of(model: Any, matrices: set[torch.Tensor], choice: rules.Choice) -> set[str]:
    """Returns the specs that apply to the gradients of these parameters of the model."""
    is_wrapper = isinstance(model, DistributedDataParallel) or is_deepspeed(model)
    given, specs = rules.rules_of(choice), set()
    for name, parameter in (model.module if is_wrapper else model).named_parameters():
        # ZeRO gives its optimizer flat copies, and marks the parameters themselves.
        if parameter in matrices or getattr(parameter, "use_muon", False):
            matching = (one.spec for one in given if one.matches(rules.aliases(model, name)))
            specs.add(next(matching, choice.spec))
    return specs


def once(model: Any, optimizers: Iterable[Any], choice: rules.Choice) -> str:
    """Returns the warning for a compressed model, or "" if none is due or it was given before.

    optimizers: Those of the model. A DeepSpeed engine has its own.
    """
    if choice.is_dense:
        return ""
    if is_deepspeed(model) and model.basic_optimizer is not None:
        optimizers = [model.basic_optimizer]
    muons = [one for one in _with_inner(optimizers) if _matrices_of(one) and one not in _warned]
    matrices = {matrix for one in muons for matrix in _matrices_of(one)}
    if not (muons and any(map(_has_few_bits, _specs_of(model, matrices, choice)))):
        return ""
    for one in muons:
        _warned[one] = True
    return _WARNING
