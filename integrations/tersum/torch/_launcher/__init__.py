"""Applies Tersum to the models of an unchanged training script, by patching PyTorch."""

from __future__ import annotations

import gc
from pathlib import Path

from ... import _patches, _unused
from .. import _attach
from .._attach.options import is_on
from . import backends, ending, frameworks, optimizer_state, passes, settings, unwrapped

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
    options = settings.current.options
    if is_on(settings.ALL_CALLS):
        backends.replace()
    _patches.NEW_BACKENDS.add(backends.with_mark)
    ending.link_use.start_counting()
    _attach.observers[:] = [ending.note_start]
    _patches.EXIT.add(ending.note_exit)  # atexit handlers do not get the exit status
    _unused.wait_for_exit()
    passes.watch()
    frameworks.watch(options)
    if options.problem or settings.current.spec or not options.is_dense:
        unwrapped.watch()
    return options.problem


def install_late() -> None:
    """Calls install() for TERSUM_AUTO, and catches up on what the program has created so far."""
    if not _patches.EXIT.is_active:
        install()
        living = gc.get_objects()
        optimizer_state.catch_up(living)
        frameworks.catch_up(living, settings.current.options)
