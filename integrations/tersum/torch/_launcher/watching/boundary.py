"""Adds the launcher's listeners to the patches, behind one boundary for their errors.

With TERSUM_AUTO alone, an error of a listener that only looks does not reach the program. This rank
then withdraws from all votes, so that all ranks leave the job alone. Models that have been taken
over stay so.
"""

from __future__ import annotations

import contextlib

import torch.distributed as dist

from .... import _patches
from ... import _interruptions, _votes
from .. import settings
from ..lines import report
from ..settings import Mode
from ..site._tersum_imports import after_import


def _give_up(error: Exception) -> None:
    """Leaves the job alone because of `error`, and says so once. A signal's error passes."""
    if _interruptions.is_from_signal(error):
        raise error
    reason = _votes.in_words(error)
    if dist.is_initialized():
        reason = f"on rank {dist.get_rank()}, {reason}"
    if not _votes.has_withdrawn():
        report.say(f"leaves this job alone and uncompressed, because {reason}")
    _votes.withdraw(reason)


_boundary = _patches.Boundary(_give_up)
cross = _boundary.cross


def guarded(listener: _patches.Function, is_around: bool = False) -> _patches.Function:
    """Returns the listener behind the boundary, or as it is if its errors are to end the job.

    is_around: Whether it gets the patched function, and calls that itself.
    """
    if settings.current.mode is not Mode.AUTO:
        return listener
    return _boundary.guard_around(listener) if is_around else _boundary.guard(listener)


def listen(
    patch: _patches.Patch, listener: _patches.Function, module: str = "", is_optional: bool = False
) -> None:
    """Adds a guarded listener to a patch once `module` is imported, or now if it is already.

    An empty `module` stands for the module that the patch changes. unpatch() cancels the wait.
    If a framework lacks the function, TERSUM_AUTO does without the patch, and so do all modes if it
    `is_optional`.
    """
    is_optional = is_optional or settings.current.mode is Mode.AUTO
    # Asked for by name, Tersum must see a model even at the price of a graph break.
    only_looks = is_optional or patch is not _patches.DDP_FORWARD

    def add() -> None:
        """Installs the patch."""
        with contextlib.suppress(*[RuntimeError] if is_optional else []):
            patch.add(guarded(listener, patch.is_around), only_looks)

    _patches.pending.append(after_import(module or patch.module, guarded(add)))
