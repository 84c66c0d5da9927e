"""Keeps saves of compression state apart from the calls that change it.

A timer's thread may save at any time. It waits for the change that is under way, and the next one
waits for it. Changes never wait for each other. A signal's handler cannot wait, so the changes of
an ordinary step leave a whole state after each bytecode, and the others postpone the handler.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any, TypeVar, cast

from .._interruptions import postponed

_Function = TypeVar("_Function", bound=Callable[..., Any])

_PATIENCE = 10.0  # seconds that a save waits for a change, which may be waiting for other ranks

_turn = threading.Condition()
_changing: collections.Counter[int] = collections.Counter()  # nested changes, by thread
_saving: list[int] = []  # the thread that saves or is next, once for each nested save


def _may_enter(thread: int) -> bool:
    """Returns whether no other thread saves."""
    return not _saving or _saving[0] == thread


def changes_state(function: _Function) -> _Function:
    """Marks a function during which no other thread may save."""

    @functools.wraps(function)
    def changing(*arguments: Any, **keywords: Any) -> Any:
        """Calls the function once no other thread saves."""
        thread = threading.get_ident()
        depth = _changing[thread]
        try:
            with _turn:
                while not (depth or _may_enter(thread)):
                    _turn.wait()
                _changing[thread] = depth + 1
            return function(*arguments, **keywords)
        finally:
            with _turn:
                _changing[thread] = depth
                if _saving:
                    _turn.notify_all()

    return cast(_Function, changing)


def rewrites_state(function: _Function) -> _Function:
    """Marks a rare function during which the state is not whole, so that nothing may save."""
    return postponed()(changes_state(function))


@contextlib.contextmanager
def saving() -> Iterator[bool]:
    """Returns a context in which no other thread changes state, unless it yields False."""
    thread = threading.get_ident()
    with _turn:
        _turn.wait_for(lambda: _may_enter(thread))
        _saving.append(thread)
    try:
        with _turn:
            is_quiet = _turn.wait_for(lambda: _changing.total() == _changing[thread], _PATIENCE)
        yield is_quiet
    finally:
        with _turn:
            _saving.pop()
            _turn.notify_all()
