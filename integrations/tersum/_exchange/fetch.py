"""Lets rank 0 fetch the other ranks' state for a checkpoint, and hands a loaded one out.

tersum/exchange/c_fetch.h describes each call of the library. KeptExchange.fetch() is the call that
fetches residuals.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
import multiprocessing.util
import os
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from .._communicator import Communicator
from .._library import call, destructor
from .checkpoint import Saved, table_of

SILENCE = 10.0  # seconds without a message, after which rank 0 gives up on a rank
LINGER = 60.0  # seconds that a rank stays in case rank 0 writes a last checkpoint

_limits: list[float] = []  # from hurry()


class Fetched(NamedTuple):
    """Holds what a rank writes to a checkpoint.

    saved: This rank's own state, and on rank 0 then the states of the others, or one merged state.
    missing: Why rank 0 has only its own, or "".
    """

    saved: list[memoryview]
    missing: str


class HandedOut(NamedTuple):
    """Holds what a rank loads from a checkpoint.

    saved: The states for KeptExchange.load(). It is empty on all ranks if none has read any.
    holder: The rank whose checkpoint was chosen, or -1.
    missing: Names the ranks whose states no rank has read, or is "". It is equal on all ranks.
    """

    saved: list[memoryview]
    holder: int
    missing: str


def _milliseconds(seconds: float) -> int:
    """Converts a time for the library."""
    return round(1000 * seconds)


def deadlines(limit: float) -> Any:
    """Returns a tersum_fetch_deadlines_t that allows `limit` seconds in all, or any time for 0."""
    return (ctypes.c_int64 * 2)(_milliseconds(SILENCE), _milliseconds(limit))


class _States:
    """Owns a list of states in the library, as long as a view of one of them lives."""

    def __init__(self) -> None:
        self._handle = ctypes.c_void_p()

    def view(self, index: int) -> memoryview:
        """Returns a state without a copy."""
        data, size = ctypes.c_void_p(), ctypes.c_size_t()
        call("states_get", self._handle, index, ctypes.byref(data), ctypes.byref(size))
        if not size.value:
            return memoryview(bytearray())
        found: Any = (ctypes.c_ubyte * size.value).from_address(data.value or 0)
        found.owner = self
        return memoryview(found).cast("B")

    __del__ = destructor("states_destroy")


def states_from(name: str, *arguments: Any) -> Fetched:
    """Calls tersum_`name`(), whose last argument gets a list of states, and returns views."""
    states, count, missing = _States(), ctypes.c_size_t(), ctypes.c_char_p()
    call(name, *arguments, ctypes.byref(states._handle))
    call("states_describe", states._handle, ctypes.byref(count), ctypes.byref(missing))
    saved = list(map(states.view, range(count.value)))
    return Fetched(saved, (missing.value or b"").decode(errors="replace"))


def hand_out(communicator: Communicator, saved: Sequence[Saved]) -> HandedOut:
    """Returns what this rank must load, so that each saved residual arrives once. Collective.

    saved: The states of an exchange that this rank has read, of any ranks of an earlier job of any
        size. It may be empty.

    Raises InvalidArgument on all ranks if a state is damaged.
    """
    holder = ctypes.c_int()
    arguments = communicator.handle, *table_of(saved), ctypes.byref(holder)
    own, missing = states_from("hand_out", *arguments)
    return HandedOut(own, holder.value, missing)


def hurry(seconds: float) -> None:
    """Limits how long the next finish() waits for rank 0, as after a failure or a signal."""
    _limits.append(seconds)


def linger_milliseconds() -> int:
    """Returns how long a rank waits for rank 0 to end its fetching."""
    return _milliseconds(min([LINGER, *_limits]))


def finish() -> None:
    """Ends all fetching in this process. It runs at exit by itself.

    The other ranks block until rank 0 has called it, has left, or waits for them in a call of
    Tersum, but at most for 60 seconds. So rank 0 can write a checkpoint after they have ended.
    """
    linger = linger_milliseconds()
    _limits.clear()
    call("fetch_finish", linger)


def finish_at_exit() -> None:
    """Arranges that this process calls finish() when it exits."""
    _register(os.getpid())


@functools.cache
def _register(process: int) -> None:
    """Implements finish_at_exit(), once for the process with this id."""

    def end() -> None:
        """Calls finish(), without a wait if the program has failed. A forked child skips it."""
        if os.getpid() == process:
            if not _limits and (hasattr(sys, "last_value") or sys.exc_info()[0] is not None):
                hurry(0)
            finish()

    atexit.register(end)
    # Children of multiprocessing may skip atexit.
    multiprocessing.util.Finalize(None, end, exitpriority=99)
