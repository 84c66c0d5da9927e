"""Warns when an environment variable names a compressor that nothing uses."""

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

_SUMS = "TERSUM_SUM_COMPRESSOR"
_FOR_MODELS = (
    "no model uses it. It applies to DDP, FSDP and DeepSpeed under `python -m tersum.torch`, and "
    "to compress(model) without {}."
)
_ADVICE = {
    "TERSUM_COMPRESSOR": _FOR_MODELS.format("a compressor"),
    "TERSUM_COMPRESSOR_RULES": _FOR_MODELS.format("rules"),
    _SUMS: 'it reaches no call of NCCL or Gloo. Use init_process_group("tersum"), or compress the '
    "gradients alone with TERSUM_COMPRESSOR under `python -m tersum.torch`.",
}
_FOR_HOROVOD = (
    "no optimizer uses it. It applies to hvd.DistributedOptimizer() with op=hvd.Average or "
    "op=hvd.Sum, unless the program passes {} as compression=."
)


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


def note_sums() -> None:
    """Suppresses that warning for TERSUM_SUM_COMPRESSOR: the program has a group that reads it."""
    _settled.add(_SUMS)


def note_horovod() -> None:
    """Makes the warnings explain where the variables apply in a Horovod program."""
    note_sums()
    _ADVICE["TERSUM_COMPRESSOR"] = _FOR_HOROVOD.format("its own compressor or spec")
    _ADVICE["TERSUM_COMPRESSOR_RULES"] = _FOR_HOROVOD.format("its own compressor or fp16")


def warn_of_auto(communicator: Any) -> None:
    """Lets the library say that TERSUM_AUTO or TERSUM_SUM_COMPRESSOR misses these gradients.

    Call it if they travel without a compressor that TERSUM_COMPRESSOR would give them.
    """
    call("comm_warn_of_auto", communicator.handle)


def _warn() -> None:
    """Warns of each variable that names a compressor but is unused, once."""
    for name, advice in _ADVICE.items():
        if is_lossy(name) and name not in _settled:
            _settled.add(name)
            _log.warning("tersum: %s=%s is set, but %s", name, _settings.variable(name), advice)


def _is_first_rank() -> bool:
    """Returns whether this is rank 0, by torch.distributed or else by the environment."""
    import torch.distributed as dist

    if dist.is_initialized():
        return dist.get_rank() == 0
    return os.environ.get("RANK", _settings.variable("TERSUM_RANK")) == "0"


def _after_step(*_: Any) -> None:
    """Warns once, on rank 0, of each variable that names a compressor but is unused.

    It runs after optimizer steps and at exit, and is silent after an uncaught exception.
    """
    has_failed = hasattr(sys, "last_value")
    if len(_settled) < len(_ADVICE) and not has_failed and _is_first_rank():
        _warn()


@functools.cache
def watch() -> None:
    """Arranges a warning of each variable that names a compressor but is not used.

    Rank 0 logs it after the first optimizer step, or else at exit.
    """
    if not is_lossy(_SUMS):
        note_sums()  # So the hook has nothing to do once a model uses the other variables.
    if any(map(is_lossy, _ADVICE)):
        from . import _patches

        _hooks.append(_patches.AFTER_STEP.add(_after_step))
        atexit.register(_after_step)


def wait_for_exit() -> None:
    """Postpones the warning of unused compressor variables from the first optimizer step to exit.

    The launcher calls it, because a model that is created later may still use the variables.
    """
    while _hooks:
        _hooks.pop()()
