"""Applies Tersum to the models of an unchanged training script, by patching PyTorch."""

from __future__ import annotations

import gc
from pathlib import Path

from ... import _patches, _unused
from .. import _attach, _compiler
from .._attach import others
from .._attach.options import is_on
from . import frameworks, models, settings
from .lines import ending, unwrapped
from .residuals import carrier
from .watching import backends, boundary, passes

__all__ = ["SITE", "backends", "ending", "install", "install_late"]

SITE = Path(__file__).absolute().parent / "site"  # on PYTHONPATH, it makes Python call install()


def install() -> str:
    """Patches PyTorch and the frameworks, so that this process's models get compress() or sync().

    TERSUM_* variables give the options, and invalid ones may raise ValueError. With
    TERSUM_TORCH_ALL_CALLS=1, Tersum also replaces the NCCL and Gloo backends. It does nothing if
    the patches are installed already.

    Returns the message on an invalid variable that the ranks will raise together, or else "".
    """
    if _patches.EXIT.is_active:
        return settings.current.options.problem
    settings.current = settings.read()
    if is_on(settings.ALL_CALLS):
        backends.replace()
    boundary.listen(_patches.NEW_BACKENDS, backends.on_new_group)
    boundary.listen(_patches.EXIT, ending.note_exit)  # atexit handlers do not get the exit status
    boundary.guarded(_watch)()
    return settings.current.options.problem


def _watch() -> None:
    """Begins to watch the program for its models."""
    _compiler.hide_package()
    ending.link_use.start_counting()
    _attach.observers[:], others.observers[:] = [models.note_start], [models.note_weights]
    _unused.wait_for_exit()
    passes.watch()
    frameworks.watch(settings.current.options)
    unwrapped.watch()


def _catch_up() -> None:
    """Notes the optimizers and trainers that the program has created so far."""
    living = gc.get_objects()
    carrier.catch_up(living)
    frameworks.catch_up(living, settings.current.options)


def install_late() -> None:
    """Calls install() for TERSUM_AUTO, and catches up on what the program has created so far."""
    if not _patches.EXIT.is_active:
        install()
        boundary.guarded(_catch_up)()
