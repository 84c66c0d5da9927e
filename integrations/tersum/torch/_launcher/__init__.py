"""Applies Tersum to the models of an unchanged training script, by patching PyTorch."""

from __future__ import annotations

import gc
from pathlib import Path

from ... import _patches, _unused
from .. import _attach
from .._attach.options import is_on
from . import auto, backends, ending, frameworks, models, unwrapped

__all__ = ["SITE", "backends", "ending", "install", "install_late"]

SITE = Path(__file__).absolute().parent / "site"  # on PYTHONPATH, it makes Python call install()


def _options() -> _attach.Options:
    """Returns the options that the environment gives."""
    return _attach.Options.of(switches=(backends.VARIABLE,), problem=auto.problem)


def install() -> str:
    """Patches PyTorch and the frameworks, so that this process's models get compress() or sync().

    TERSUM_* variables give the options, and invalid ones may raise ValueError. With
    TERSUM_TORCH_ALL_CALLS=1, Tersum also replaces the NCCL and Gloo backends. It patches nothing if
    the patches are installed already.

    Returns the message on an invalid variable that the ranks will raise together, or else "".
    """
    auto.begin()
    options = _options()
    if _patches.EXIT.is_active:
        return options.problem
    if is_on(backends.VARIABLE):
        backends.replace()
    backends.mark(options)
    _attach.observers[:] = [ending.note_start]
    _patches.EXIT.add(ending.note_exit)  # atexit handlers do not get the exit status
    _unused.wait_for_exit()
    models.watch(options)
    frameworks.watch(options)
    if options.problem or auto.spec or not options.is_dense:
        unwrapped.watch(
            f"{auto.VARIABLE}={auto.spec}" if auto.spec else str(options), options.problem
        )
    return options.problem


def install_late() -> None:
    """Calls install() for TERSUM_AUTO, and catches up on what the program has created so far."""
    was_installed = _patches.EXIT.is_active
    install()
    if not was_installed:
        living = gc.get_objects()
        models.catch_up(living)
        frameworks.catch_up(living, _options())
