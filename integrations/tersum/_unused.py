"""Warns when an environment variable names a compressor that no model uses."""

from __future__ import annotations

import atexit
import functools
import logging
import os
import sys
from typing import Any

from . import _settings
from ._library import call

_log = logging.getLogger("tersum")
_settled: set[str] = set()  # the variables that were used, or have been warned about
_hooks: list[Any] = []


def is_lossy(name: str) -> bool:
    """Returns whether the environment variable `name` is set to anything but "" or "none"."""
    return _settings.variable(name) not in ("", "none")


def note_exchange(compressor: str | None, rules: object) -> None:
    """Suppresses the "set but unused" warning for environment variables that an exchange reads.

    The arguments are the explicit options of a new gradient exchange. It reads TERSUM_COMPRESSOR if
    `compressor` is empty, and TERSUM_COMPRESSOR_RULES if `rules` is.
    """
    if not compressor:
        _settled.add("TERSUM_COMPRESSOR")
    if not rules:
        _settled.add("TERSUM_COMPRESSOR_RULES")


def warn_of_auto(communicator: Any) -> None:
    """Lets the library say that TERSUM_AUTO does not compress this front end's gradients.

    Call it if they travel by plain collectives only because nothing has named a compressor.
    """
    call("comm_warn_of_auto", communicator.handle)


def _warn() -> None:
    """Warns if TERSUM_COMPRESSOR or TERSUM_COMPRESSOR_RULES is set but unused, once for each."""
    for name in "TERSUM_COMPRESSOR", "TERSUM_COMPRESSOR_RULES":
        if is_lossy(name) and name not in _settled:
            _settled.add(name)
            _log.warning(
                "tersum: %s=%s is set, but no model uses it. It applies to DDP, FSDP and DeepSpeed "
                "under `python -m tersum.torch`, and to compress(model) without a compressor.",
                name,
                _settings.variable(name),
            )


def _is_first_rank() -> bool:
    """Returns whether this is rank 0, by torch.distributed or else by the environment."""
    import torch.distributed as dist

    if dist.is_initialized():
        return dist.get_rank() == 0
    return os.environ.get("RANK", _settings.variable("TERSUM_RANK")) == "0"


def _after_step(*_: Any) -> None:
    """Warns once, on rank 0, if TERSUM_COMPRESSOR or TERSUM_COMPRESSOR_RULES is set but unused.

    It runs after optimizer steps and at exit, and is silent after an uncaught exception.
    """
    has_failed = hasattr(sys, "last_value")
    if len(_settled) < 2 and not has_failed and _is_first_rank():
        _warn()


@functools.cache
def watch() -> None:
    """Arranges a warning if TERSUM_COMPRESSOR or TERSUM_COMPRESSOR_RULES is set but not used.

    Rank 0 logs it after the first optimizer step, or else at exit.
    """
    if is_lossy("TERSUM_COMPRESSOR") or is_lossy("TERSUM_COMPRESSOR_RULES"):
        from . import _patches

        _hooks.append(_patches.AFTER_STEP.add(_after_step))
        atexit.register(_after_step)


def wait_for_exit() -> None:
    """Postpones the warning of unused compressor variables from the first optimizer step to exit.

    The launcher calls it, because a model that is created later may still use the variables.
    """
    while _hooks:
        _hooks.pop()()
