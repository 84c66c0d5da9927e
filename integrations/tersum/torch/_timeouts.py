"""Passes changes of a process group's timeout on to the communicators that stand for the group.

PyTorch has no hook for these changes, so they are polled. That happens before each call into the
library, which costs about a microsecond for each group. A thread also polls once a second, because
the heartbeats of a rank that makes no call must follow too. The backend "tersum" needs neither,
because PyTorch calls it.
"""

from __future__ import annotations

import atexit
import os
import threading
from typing import Any, NamedTuple

from .._communicator import Communicator
from .._library import call
from .._torch_private import timeouts_in

_POLL_SECONDS = 1.0


class _Followed(NamedTuple):
    """The options of a group's backends, and the timeouts that they had at the last look."""

    options: list[Any]
    timeouts: list[Any]


class _Follower:
    """Holds the communicators of one process whose timeouts follow a process group's."""

    def __init__(self) -> None:
        """Begins without communicators, and without a thread."""
        self.followed: dict[Communicator, _Followed] = {}  # replaced, and never changed
        self.lock = threading.RLock()  # the garbage collector may call forget() anywhere
        self.has_ended = threading.Event()
        self.thread: threading.Thread | None = None

    def poll(self) -> None:
        """Calls update() at intervals, until nothing is followed or the process exits."""
        while not self.has_ended.wait(_POLL_SECONDS):
            update()
            with self.lock:
                if not self.followed:
                    self.thread = None
                    return


_follower = _Follower()


def _set(communicator: Communicator, seconds: float) -> None:
    """Sets the timeout of the communicator, of those split from it, and of its heartbeats."""
    call("comm_lead_timeouts", communicator.handle, max(1, round(1000 * seconds)))


def follow(communicator: Communicator, options: list[Any], seconds: float) -> None:
    """Sets the communicator's timeout to `seconds`, and later to the longest in `options`.

    Call forget() before the communicator is closed.

    options: Those of the group's backends, from _torch_private.options_of().
    """
    _set(communicator, seconds)
    if not options:
        return
    with _follower.lock:
        _follower.followed = {**_follower.followed, communicator: _Followed(options, [])}
        if _follower.thread is None:
            _follower.thread = threading.Thread(
                target=_follower.poll, name="tersum-timeouts", daemon=True
            )
            _follower.thread.start()


def forget(communicator: Communicator) -> None:
    """Ends follow() for this communicator, if it was called."""
    with _follower.lock:
        others = _follower.followed.items()
        _follower.followed = {one: entry for one, entry in others if one is not communicator}


def update() -> None:
    """Gives each communicator its group's timeout, if that has changed."""
    for communicator, (options, timeouts) in _follower.followed.items():
        if timeouts != timeouts_in(options):
            with _follower.lock:
                present = timeouts_in(options)
                if communicator in _follower.followed and communicator._handle:
                    _set(communicator, max(present).total_seconds())
                timeouts[:] = present


@atexit.register
def _end() -> None:
    """Ends the polling, before the communicators are closed at exit."""
    with _follower.lock:
        _follower.followed = {}
        _follower.has_ended.set()


def _reset() -> None:
    """Starts anew in a forked child, which has no thread and cannot use the communicators."""
    global _follower
    _follower = _Follower()


os.register_at_fork(after_in_child=_reset)
