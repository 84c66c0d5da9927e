"""SIGTERM and Ctrl-C, also while the library waits."""

from __future__ import annotations

import concurrent.futures
import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

_Result = TypeVar("_Result")
_PATIENCE = 5.0  # seconds after SIGTERM, for a rank that waits for others to come
_EXIT_STATUS = 128 + signal.SIGTERM


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


class Signals:
    """Notes the first SIGTERM, unless the program has a handler of its own."""

    def __init__(self, abort: Callable[[], None]) -> None:
        self._terminated_at: float | None = None
        self._abort, self._pid = abort, os.getpid()
        self._pool = concurrent.futures.ThreadPoolExecutor(1, "tersum-elastic")

    def listen(self) -> None:
        """From now on SIGTERM waits for the end of a step."""
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._on_signal)

    def _on_signal(self, *_: Any) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._terminated_at = time.monotonic()
        if os.getpid() != self._pid:  # a forked child
            signal.raise_signal(signal.SIGTERM)

    def obey(self) -> None:
        """SystemExit if SIGTERM has come, and the program is not ending anyway."""
        if self._terminated_at is not None and threading.main_thread().is_alive():
            raise SystemExit(_EXIT_STATUS)

    def restore(self) -> None:
        """SIGTERM ends the process again."""
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == self._on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._pool.shutdown()

    def wait(self, call: Callable[[], _Result], may_give_up: bool = False) -> _Result:
        """Makes a call that blocks. The main thread stays in Python, where handlers run."""
        if not _is_main_thread() or not threading.main_thread().is_alive():  # or the program ends
            return call()
        result = self._pool.submit(call)
        try:
            while concurrent.futures.wait([result], 0.1).not_done:
                since = self._terminated_at
                if may_give_up and since is not None and time.monotonic() > since + _PATIENCE:
                    raise SystemExit(_EXIT_STATUS)
        except BaseException:
            self._abort()
            concurrent.futures.wait([result])
            raise
        return result.result()
