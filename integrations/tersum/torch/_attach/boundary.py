"""Keeps the errors of the launcher's listeners away from a program that has not asked for Tersum.

With TERSUM_AUTO alone, an error of a listener that only looks does not reach the program. This rank
then withdraws from all votes, so that all ranks leave the job alone. Models that have been taken
over stay so.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from ..._patches import Function
from .. import _interruptions, _votes
from . import policy
from .lines import report


class Boundary:
    """Keeps the errors of listeners that only look at a program away from that program.

    A DistBackendError passes, since it is the error of the program's backend, or says that the
    user's settings are wrong.
    """

    def __init__(self, give_up: Callable[[Exception], None]) -> None:
        """Takes the function that gets each error in place of the program."""
        self._give_up, self._crossings = give_up, 0

    def cross(self) -> None:
        """Lets all errors pass until the running listener returns, since it now does real work."""
        self._crossings += 1

    def guard(self, listener: Function) -> Function:
        """Returns a function that returns the result of `listener`, or None after its error."""

        def call(*arguments: Any, **keywords: Any) -> Any:
            """Calls the listener."""
            before = self._crossings
            try:
                return listener(*arguments, **keywords)
            except Exception as error:
                if self._crossings != before or isinstance(error, dist.DistBackendError):
                    raise
                self._give_up(error)
            return None

        return call

    def guard_around(self, listener: Function) -> Function:
        """Does what guard() does, for a listener that calls the patched function itself.

        That function runs even if the listener fails before it, and its own errors pass.
        """

        def call(original: Function, /, *arguments: Any, **keywords: Any) -> Any:
            """Returns the result of the listener, or after its error that of `original`."""
            results = []

            @functools.wraps(original)
            def noting(*given: Any, **named: Any) -> Any:
                """Calls the original function, and keeps its result."""
                try:
                    results.append(original(*given, **named))
                except Exception:
                    self.cross()
                    raise
                return results[-1]

            def attempt() -> None:
                """Calls the listener. After its error it calls `original`, before giving up."""
                before = self._crossings
                try:
                    results.append(listener(noting, *arguments, **keywords))
                except Exception:
                    if not results and self._crossings == before:
                        noting(*arguments, **keywords)
                    raise

            self.guard(attempt)()
            return results[-1]

        return call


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


_boundary = Boundary(_give_up)
cross = _boundary.cross


def guarded(listener: Function, is_around: bool = False) -> Function:
    """Returns the listener behind the boundary, or as it is if its errors are to end the job.

    is_around: Whether it gets the patched function, and calls that itself.
    """
    if not policy.launched.may_leave_alone:
        return listener
    return _boundary.guard_around(listener) if is_around else _boundary.guard(listener)
