"""Runs a side of the trial in a thread that has none of the program's modes, such as autocast.

That thread must not outlive an interrupt. If it is inside PyTorch when the interpreter ends, the
process aborts.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import math
import operator
import threading
import time
import traceback
from collections.abc import Callable
from typing import Generic, TypeVar

import torch

from ... import _devices

_Result = TypeVar("_Result")


class Worker(Generic[_Result]):
    """Runs one action in a thread of its own."""

    def __init__(self, action: Callable[[], _Result], device: torch.device) -> None:
        """Prepares the thread, which computes on `device`."""
        self._future: concurrent.futures.Future[_Result] = concurrent.futures.Future()
        self._ended: torch.futures.Future[None] = torch.futures.Future()
        self._gate = threading.Lock()  # The action does not begin while this is held.
        self._thread = threading.Thread(
            target=self._work, args=(action, device), name="tersum-trial", daemon=True
        )

    def _work(self, action: Callable[[], _Result], device: torch.device) -> None:
        """Runs the action, unless an interrupt has come first."""
        with self._gate:
            if not self._future.set_running_or_notify_cancel():
                return
        try:
            _devices.choose_for_new_thread(device)
            self._future.set_result(action())
        except Exception as error:
            traceback.clear_frames(error.__traceback__)  # They hold buffers and connections.
            self._future.set_exception(error)
        finally:
            self._ended.set_result(None)

    def run_to_end(self) -> _Result:
        """Returns action(). As in a collective, signal handlers run only when it has ended.

        So a handler never finds the job's process group in use.
        """
        # Python runs handlers between bytecodes. These two calls are native, and have none between.
        begin_and_wait = self._gate.release, super(torch.futures.Future, self._ended).wait
        self._gate.acquire()
        try:
            self._thread.start()
            list(map(operator.call, begin_and_wait))
        finally:
            if self._future.cancel():
                self._gate.release()
            self.has_ended(math.inf)
        return self._future.result()

    def run_while(self, progress: Callable[[], int], patience: float) -> bool:
        """Runs the action, and returns False if progress() stands still for `patience` seconds.

        Signal handlers run meanwhile. If one raises, make the action end, and call has_ended().
        """
        self._thread.start()
        seen, idle = 0, 0
        while not concurrent.futures.wait([self._future], timeout=1).done:
            before, seen = seen, progress()
            idle = idle + 1 if seen == before else 0
            if idle >= patience:
                return False
        self._thread.join()
        return True

    @property
    def error(self) -> BaseException | None:
        """What an action that has ended has raised, or None."""
        return self._future.exception()

    def has_ended(self, seconds: float) -> bool:
        """Returns whether the thread ends within so many seconds. It ignores further interrupts."""
        deadline = time.monotonic() + seconds
        while self._thread in threading.enumerate() and not self._future.cancel():
            if time.monotonic() > deadline:
                return False
            with contextlib.suppress(KeyboardInterrupt, SystemExit):
                time.sleep(0.002)
        return True
