"""Postpones the program's signal handlers, which may save, while state is being rewritten."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import contextlib
import ctypes
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

_ACTION_BYTES = 256  # more than a struct sigaction takes
_sigaction = ctypes.CDLL(None).sigaction


def _set_handler(number: int, handler: Callable[..., Any]) -> None:
    """Replaces Python's handler of a signal, but not what a native library has set for it."""
    action = ctypes.create_string_buffer(_ACTION_BYTES)
    _sigaction(number, None, action)
    _signal.signal(number, handler)
    _sigaction(number, action, None)


@contextlib.contextmanager
def postponed() -> Iterator[None]:
    """Returns a context at whose end the program's signal handlers run, and not before."""
    is_main = threading.current_thread() is threading.main_thread()  # Only that runs handlers.
    found = {one: _signal.getsignal(one) for one in (_signal.valid_signals() if is_main else ())}
    caught: set[int] = set()

    def resume(number: int) -> None:
        """Gives a signal its handler back, and calls that if the signal has come."""
        _set_handler(number, found[number])
        if number in caught:
            found[number](number, sys._getframe())

    with contextlib.ExitStack() as stack:
        for number in (one for one in found if callable(found[one])):
            stack.callback(resume, number)
            _set_handler(number, lambda one, _: caught.add(one))
        yield
