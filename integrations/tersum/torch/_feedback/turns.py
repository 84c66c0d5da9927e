"""Keeps saves of compression state apart from the calls that change it.

A timer's thread may save at any time. It waits for the change that is under way, and the next one
waits for it. Changes never wait for each other. A signal's handler cannot wait, so the changes of
an ordinary step leave a whole state after each bytecode, and the others postpone the handler.
"""

from __future__ import annotations

import collections
import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

from .._gradients.guard import Guard
from .signals import postponed

_Result = TypeVar("_Result")

_TIMEOUT = 10.0  # seconds that a save waits for a change, which may be waiting for other ranks

_turn = threading.Condition()
_changing: collections.Counter[int] = collections.Counter()  # nested changes, by thread
_saving: list[int] = []  # the thread that saves or is next, once for each nested save


def _may_enter(thread: int) -> bool:
    """Returns whether no other thread saves."""
    return not _saving or _saving[0] == thread


class Turns(Guard):
    """The Guard of a process in which some model uses error feedback."""

    def change(self, call: Callable[[], _Result]) -> _Result:
        thread = threading.get_ident()
        depth = _changing[thread]
        try:
            with _turn:
                while not (depth or _may_enter(thread)):
                    _turn.wait()
                _changing[thread] = depth + 1
            return call()
        finally:
            with _turn:
                _changing[thread] = depth
                if _saving:
                    _turn.notify_all()

    def rewrite(self, call: Callable[[], _Result]) -> _Result:
        with postponed():
            return self.change(call)


@contextlib.contextmanager
def saving() -> Iterator[bool]:
    """Returns a context in which no other thread changes state, unless it yields False."""
    thread = threading.get_ident()
    with _turn:
        _turn.wait_for(lambda: _may_enter(thread))
        _saving.append(thread)
    try:
        with _turn:
            is_quiet = _turn.wait_for(lambda: _changing.total() == _changing[thread], _TIMEOUT)
        yield is_quiet
    finally:
        with _turn:
            _saving.pop()
            _turn.notify_all()
