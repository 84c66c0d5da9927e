"""Hands the calls to Tersum that a program means for NCCL or Gloo."""

from __future__ import annotations

import functools
import inspect
import re
from typing import Any

from ... import _patches


def _is_replaced(backend: Any) -> bool:
    """A name may also be a list like "cpu:gloo,cuda:nccl"."""
    return set(re.sub(r"\w+:", "", str(backend).lower()).split(",")) <= {"nccl", "gloo"}


def _with_tersum(is_default: bool, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    bound = inspect.signature(function).bind(*arguments, **keywords)
    backend = bound.arguments.get("backend")
    if _is_replaced(backend) if backend else is_default:
        bound.arguments["backend"] = "tersum"
        bound.arguments.pop("pg_options", None)  # they are NCCL's or Gloo's
    return function(*bound.args, **bound.kwargs)


def replace() -> None:
    """For all process groups that are made from now on."""
    _patches.DEFAULT_GROUP.add(functools.partial(_with_tersum, True))
    _patches.SUBGROUP.add(functools.partial(_with_tersum, False))
