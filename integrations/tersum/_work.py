"""Work: a call that runs in the background."""

import collections
import contextlib
import ctypes
import functools
import operator
import time

from ._library import STAGES, _functions, call, get


class Work:
    """A call that runs in the background. Leave its arrays alone until it is done; it keeps them alive."""

    def __init__(self, handle, result, arrays):
        self._handle = handle
        self._free = functools.partial(_functions.tersum_work_free, handle)
        self._result = result
        self._arrays = arrays
        if arrays:
            _unfinished.add(self)

    @property
    def done(self):
        """True once the call has succeeded or failed. Does not block."""
        return bool(get("work_done", self._handle, ctypes.c_int))

    @property
    def stage(self):
        """How far it has come, as "exchanging"."""
        return STAGES[get("work_stage", self._handle, ctypes.c_int)]

    def wait(self, timeout=None):
        """Blocks until the call has ended. Returns its result (the array that holds it) or raises its error.
        After `timeout` seconds it raises TimeoutError, and the call goes on."""
        end = None if timeout is None else time.monotonic() + timeout
        done = ctypes.c_int(0)
        while not done:
            left = 0.1 if end is None else min(0.1, end - time.monotonic())  # now and then Python looks for Ctrl-C
            call("work_wait", self._handle, max(0, round(1000 * left)), ctypes.byref(done))
            if not done and end is not None and time.monotonic() >= end:
                raise TimeoutError(f"still {self.stage} after {timeout} s")
        self._arrays = None
        return self._result

    def forget_result(self):
        """Makes wait() return None, so that this object keeps no memory alive afterwards."""
        self._result = None

    def replace_arrays(self, arrays):
        """Keeps these arrays alive in place of the earlier ones, which the call no longer uses."""
        self._arrays = arrays

    def block(self):
        """wait() for a thread that needs no Ctrl-C: it sleeps until the end."""
        call("work_wait", self._handle, -1, None)

    # This runs no bytecode. A signal handler could run there, and Python would ignore its sys.exit().
    __del__ = property(operator.attrgetter("_free"))


class _Unfinished:
    """Calls whose arrays may still be in use, also if the program has forgotten them."""

    def __init__(self):
        self._works = collections.deque()

    def add(self, work):
        """It takes no lock, because a signal handler may interrupt it and make a call of its own."""
        self._works.append(work)
        with contextlib.suppress(IndexError, ValueError):  # another thread has removed it
            while (oldest := self._works[0]).done:
                self._works.remove(oldest)


_unfinished = _Unfinished()
