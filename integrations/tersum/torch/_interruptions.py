"""Tells whether the caller runs because of a signal, and what that signal has interrupted.

Python runs a signal handler in the main thread between any two bytecodes, also inside Tersum's
hooks. A preempted job saves its checkpoint there, and has only seconds left. The other ranks may be
in their own handlers or gone, so such a save must not count on them.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import concurrent.futures
import datetime
import inspect
import sys
import threading
import traceback
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, TypeVar

_Result = TypeVar("_Result")

PATIENCE = 2.0  # seconds that a save waits for other ranks after a signal


def _code_of(function: Any) -> CodeType | None:
    """Returns the code that runs first when a function, method, partial or object is called."""
    function = getattr(function, "func", function)
    if not hasattr(function, "__code__") and callable(function):
        function = type(function).__call__
    return getattr(function, "__code__", None)


def _is_handler(frame: FrameType, caller: FrameType, installed: set[CodeType | None]) -> bool:
    """Returns whether `frame` is a signal handler, which gets its `caller`'s frame as an argument.

    Reading a frame's variables keeps their values alive. So it reads only those of functions that
    are `installed` as handlers, or that look like one: a handler may have uninstalled itself.
    """
    code = frame.f_code
    names = code.co_varnames[: code.co_argcount]
    has_rest = code.co_flags & inspect.CO_VARARGS
    is_alike = len(names) > 1 and (names[-1].startswith("_") or "frame" in names[-1])
    if not (code in installed or has_rest or is_alike or any("sig" in one for one in names)):
        return False
    found = frame.f_locals
    if code in installed and not all(name in found for name in names):
        return True  # it has deleted its unused arguments
    rest = found.get(code.co_varnames[len(names) + code.co_kwonlyargcount]) if has_rest else ()
    values = [*map(found.get, names), *(rest if isinstance(rest, tuple) else ())]
    has_number = any(isinstance(value, int) for value in values)  # A profiler gets a frame too.
    return any(value is caller for value in values) and (has_number or code in installed)


def _below_handler(stack: list[FrameType]) -> list[FrameType] | None:
    """Returns the callers of the innermost signal handler in `stack`, or None if it has none.

    stack: Frames, each of which has called the next.
    """
    # The public signal.getsignal() calls repr() of a handler's object, which may read weights.
    installed = {_code_of(_signal.getsignal(number)) for number in _signal.valid_signals()}
    for depth in range(len(stack) - 1, 0, -1):
        if _is_handler(stack[depth], stack[depth - 1], installed):
            return stack[:depth]
    return None


def _interrupted() -> list[FrameType] | None:
    """Returns the frames that a signal has interrupted, or None unless is_urgent() holds."""
    stack = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
    frames, error, seen = _below_handler(stack[::-1]), sys.exc_info()[1], set()
    while frames is None and error is not None and id(error) not in seen:
        seen.add(id(error))
        stack = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        frames = stack if isinstance(error, KeyboardInterrupt) else _below_handler(stack)
        error = error.__context__
    return frames


def is_urgent() -> bool:
    """Returns whether the caller runs because of a signal.

    The caller may be inside the signal's handler. Or it may be inside an `except` or `finally`
    block for an exception of that handler, such as SystemExit or KeyboardInterrupt.
    """
    return _interrupted() is not None


def is_from_signal(error: BaseException) -> bool:
    """Returns whether a signal handler has raised `error`, which is then meant for the program."""
    stack = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return not isinstance(error, Exception) or _below_handler(stack) is not None


def patience() -> datetime.timedelta | None:
    """Returns how long the caller may wait for other ranks: None unless it runs after a signal."""
    return datetime.timedelta(seconds=PATIENCE) if is_urgent() else None


def is_inside_update() -> bool:
    """Returns whether a signal has interrupted an optimizer, or Tersum."""
    frames = (one for one in _interrupted() or () if one.f_code.co_name != "zero_grad")
    modules = (str(frame.f_globals.get("__name__")) for frame in frames)
    return any(module.startswith(("tersum.torch._", "torch.optim.")) for module in modules)


def interruptible(call: Callable[[], _Result]) -> _Result:
    """Returns the result of a call that blocks in the library, and lets signal handlers run.

    The call runs in another thread, and goes on there if a handler raises.
    """
    future: concurrent.futures.Future[_Result] = concurrent.futures.Future()

    def run() -> None:
        """Makes the call, and passes its result or its exception on."""
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    thread = threading.Thread(target=run, name="tersum-connect", daemon=True)
    thread.start()
    while thread.is_alive():
        thread.join(0.1)  # the signal may have reached another thread
    return future.result()
