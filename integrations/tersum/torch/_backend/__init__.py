"""Creates the backend "tersum" of torch.distributed. Only importing this module may compile it."""

from __future__ import annotations

import atexit
import functools
import os
import sys
from typing import Any

from ... import _optimizers, _patches, _sums
from ..._unused import is_lossy, note_sums
from .._build import load
from .._groups import job_name
from .._rendezvous import reconfigure_settings, rendezvous

extension: Any = load()
_sums.add_follower(extension.set_exact_sums)


@functools.cache
def end_callbacks_at_exit(process: int) -> None:
    """Registers an atexit handler that waits up to 16 s for the C++ backend's callback threads.

    They need the GIL, which they could no longer get later. `process` is the caller's process id.
    The handler is registered once for each id, and does nothing in a forked child.
    """
    # PyTorch gives a dump of its flight recorder 15 s.
    atexit.register(lambda: os.getpid() == process and extension.finish(16.0))


def _exactly(function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Calls `function`, whose sums TERSUM_SUM_COMPRESSOR must not reach."""
    with _sums.exact_sums():
        return function(*arguments, **keywords)


def _exempt_frameworks() -> None:
    """Keeps the frameworks' own sums of weights and statistics exact."""
    for patch in _patches.EXACT_SUMS:
        is_in_use = patch.module.partition(".")[0] in sys.modules
        if is_in_use and not patch.is_active and patch.can_be_imported:
            patch.add(_exactly)


def _refuse_private_step(optimizer: Any, *_: Any) -> None:
    """Raises ValueError before an optimizer that Opacus wraps changes any weight.

    No mode of Opacus is safe with lossy sums. Even before its own all-reduce only rank 0 adds
    noise, so the other ranks' clipped sums would be rounded without it.
    """
    if "opacus.optimizers" not in sys.modules:
        return
    if any(map(_optimizers.is_private, _optimizers.parameters_of(optimizer))):
        raise ValueError(
            "TERSUM_SUM_COMPRESSOR compresses clipped gradients before Opacus adds its noise, "
            "which would break the model's differential privacy guarantee. Unset that variable"
        )


@functools.cache
def _protect_private_training() -> None:
    """Checks every later optimizer step of this process for Opacus."""
    _patches.BEFORE_STEP.add(_refuse_private_step, only_looks=True)


def create(options: Any) -> Any:
    """Returns the C++ backend "tersum" for a new process group.

    It is collective, unless the group is created with enable_reconfigure=True. It also applies
    TORCH_NCCL_BLOCKING_WAIT to all backends "tersum" of this process.

    options: The store, rank, size and timeout that torch.distributed passes to a backend.
    """
    blocks = os.environ.get("TORCH_NCCL_BLOCKING_WAIT", "0").lower()
    extension.set_blocking_wait(blocks in ("1", "y", "yes", "t", "true"))
    end_callbacks_at_exit(os.getpid())
    note_sums()
    if is_lossy("TERSUM_SUM_COMPRESSOR"):
        _exempt_frameworks()
        _protect_private_training()
    store, rank, size = options.store, options.group_rank, options.group_size
    name, ranks, timeout = options.group_id, options.global_ranks_in_group, options.timeout
    seconds = timeout.total_seconds() if hasattr(timeout, "total_seconds") else timeout
    if getattr(options, "enable_reconfigure", False):
        settings = reconfigure_settings(store, size, seconds)
        return extension.Backend.reconfigurable(settings, rank, size, seconds, name, store)
    join = functools.partial(rendezvous, store, rank, size, seconds, job_name(name, ranks))
    return extension.Backend(join, rank, size, seconds, ranks, name, store)
