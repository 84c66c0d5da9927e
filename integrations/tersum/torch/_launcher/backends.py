"""Hands the calls to Tersum that a program means for NCCL or Gloo."""

from __future__ import annotations

import functools
import inspect
import re
from typing import Any

import torch.distributed as dist

from .._attach import private


def _is_replaced(backend: Any) -> bool:
    """A name may also be a list like "cpu:gloo,cuda:nccl"."""
    return set(re.sub(r"\w+:", "", str(backend).lower()).split(",")) <= {"nccl", "gloo"}


def _with_tersum(function: Any, is_default: bool) -> Any:
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        bound = signature.bind(*arguments, **keywords)
        backend = bound.arguments.get("backend")
        if _is_replaced(backend) if backend else is_default:
            bound.arguments["backend"] = "tersum"
            bound.arguments.pop("pg_options", None)  # they are NCCL's or Gloo's
        return function(*bound.args, **bound.kwargs)

    return call


def replace() -> None:
    """For all process groups that are made from now on."""
    for function, is_default in (dist.init_process_group, True), (dist.new_group, False):
        private.replace_everywhere(
            function, _with_tersum(function, is_default), "torch.distributed"
        )
