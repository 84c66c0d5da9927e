"""Applies Tersum to the models of an unchanged training script, by patching PyTorch."""

from __future__ import annotations

import gc
from pathlib import Path

from ... import _patches, _unused
from .. import _compiler
from .._attach import boundary, policy, residuals
from .._attach.lines import ending, unwrapped
from . import backends, frameworks, models

__all__ = ["SITE", "backends", "ending", "install", "install_late"]

SITE = Path(__file__).absolute().parent / "site"  # on PYTHONPATH, it makes Python call install()


def install() -> str:
    """Patches PyTorch and the frameworks, so that this process's models get compress() or sync().

    TERSUM_* variables give the options, and invalid ones may raise ValueError. With
    TERSUM_TORCH_ALL_CALLS=1, Tersum also replaces the NCCL and Gloo backends. It does nothing if
    the patches are installed already.

    Returns the message on an invalid variable that the ranks will raise together, or else "".
    """
    if not _patches.EXIT.is_active:
        policy.launched = policy.read()
        if policy.launched.has_all_calls:
            backends.replace()
        models.listen(_patches.NEW_BACKENDS, backends.on_new_group)
        models.listen(_patches.EXIT, ending.note_exit)  # atexit handlers do not get the status.
        boundary.guarded(_watch)()
    return policy.launched.options.problem


def _watch() -> None:
    """Begins to watch the program for its models."""
    _compiler.hide_package()
    _unused.wait_for_exit()
    models.watch()
    frameworks.watch()
    unwrapped.watch()


def _catch_up() -> None:
    """Notes the optimizers and trainers that the program has created so far."""
    living = gc.get_objects()
    residuals.catch_up(living)
    frameworks.catch_up(living)


def install_late() -> None:
    """Calls install() for TERSUM_AUTO, and catches up on what the program has created so far."""
    if not _patches.EXIT.is_active:
        install()
        boundary.guarded(_catch_up)()
