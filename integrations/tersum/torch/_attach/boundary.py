"""Keeps the errors of the launcher's listeners away from a program that has not asked for Tersum.

With TERSUM_AUTO alone, an error of a listener that only looks does not reach the program. This rank
then withdraws from all votes, so that all ranks leave the job alone. Models that have been taken
over stay so.
"""

from __future__ import annotations

import torch.distributed as dist

from ... import _patches
from .. import _interruptions, _votes
from . import policy
from .lines import report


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
    if not policy.launched.may_leave_alone:
        return listener
    return _boundary.guard_around(listener) if is_around else _boundary.guard(listener)
