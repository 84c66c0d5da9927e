"""Notices that dcp.load() reads a checkpoint with residuals before compress() has been called.

torch.distributed.checkpoint loads only the keys that a program asks for, so such residuals would
be lost. This is the only patch that importing tersum.torch installs.
"""

from __future__ import annotations

import contextlib
from typing import Any

import torch.distributed as dist

from .. import _patches
from .._entries import KEY, RANK
from .._imports import after_import
from ._compiler import hide_package
from ._gradients.boundary import warn_of_resume


def _has_residuals(metadata: Any) -> bool:
    """Returns whether a checkpoint's metadata lists Tersum's entry in an optimizer's state."""
    keys = (str(key).rsplit(".", 2)[-2:] for key in getattr(metadata, "state_dict_metadata", ()))
    return any(parts[0] == KEY and RANK.fullmatch(parts[-1]) for parts in keys)


def _before_load(planner: Any, state_dict: Any, metadata: Any = None, *_: Any, **__: Any) -> None:
    """Loads error feedback if the checkpoint has residuals that no other listener will take."""
    if _patches.LOAD_PLAN.listener_count > 1 or not _has_residuals(metadata):
        return
    if _patches.EXIT.is_active:  # The launcher would have its own listener for a spec with state.
        if dist.is_initialized() and dist.get_rank() == 0:
            warn_of_resume("the job's compressor keeps no residuals")
        return
    from ._feedback.early import follow_load

    hide_package()
    follow_load(planner, state_dict, metadata)


def watch() -> None:
    """Patches the planner of dcp.load(), once the program has imported that."""

    def add() -> None:
        with contextlib.suppress(RuntimeError):  # This release of PyTorch lacks the function.
            _patches.LOAD_PLAN.add(_before_load, only_looks=True)

    _patches.pending.append(after_import(_patches.LOAD_PLAN.module, add))
