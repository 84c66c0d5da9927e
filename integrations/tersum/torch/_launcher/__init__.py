"""Applies Tersum to the models of an unchanged training script, by patching PyTorch."""

from __future__ import annotations

from pathlib import Path

from ... import _patches, _unused
from .. import _attach
from .._attach.options import is_on
from . import backends, ending, frameworks, models

__all__ = ["SITE", "ending", "install"]

SITE = Path(__file__).absolute().parent / "site"  # on PYTHONPATH, it makes Python call install()


def install() -> str:
    """Patches PyTorch and the frameworks, so that this process's models get compress() or sync().

    TERSUM_* variables give the options, and invalid ones may raise ValueError. With
    TERSUM_TORCH_ALL_CALLS=1, Tersum also replaces the NCCL and Gloo backends. It patches nothing if
    the patches are installed already.

    Returns the message on an invalid variable that the ranks will raise together, or else "".
    """
    options = _attach.Options.of(switches=(backends.VARIABLE,))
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
    return options.problem
