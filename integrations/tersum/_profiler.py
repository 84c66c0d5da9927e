"""Shows Tersum's collectives and waits in torch.profiler. It loads no PyTorch by itself."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import itertools
import sys
import threading
from collections.abc import Callable
from typing import Any

from ._library import call

_lock = threading.RLock()
_open: dict[int, Any] = {}  # For each span in flight, it has the future that ends the span.
_keys = itertools.count(1)


def is_running() -> bool:
    """Returns whether torch.profiler records this thread. NVTX ranges could not change threads."""
    if not getattr(sys.modules.get("torch.autograd.profiler"), "_is_profiler_enabled", False):
        return False
    return bool(sys.modules["torch"]._C._autograd._profiler_type().name == "KINETO")


def span(name: str) -> contextlib.AbstractContextManager[Any]:
    """Returns a context that appears under this name, if the profiler is running."""
    if not is_running():
        return contextlib.nullcontext()
    import torch  # The program has imported it.

    return torch.profiler.record_function(name)


def _end(key: int) -> None:
    with _lock:
        if (future := _open.pop(key, None)) is not None:
            future.set_result(None)


def _end_all(*_: Any, **__: Any) -> None:
    """Ends the open spans. PyTorch would write their end into memory that it frees at its stop."""
    with _lock:
        for key in list(_open):
            _end(key)


@functools.cache
def _callback() -> Any:
    """Returns the C function that ends a span."""
    atexit.register(call, "finish_callbacks", 1000)
    kind = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_int, ctypes.c_char_p)
    return kind(lambda key, *_: _end(key))


def begin(name: str, size: Callable[[], int]) -> int:
    """Begins a span and returns its key, or returns 0 if the profiler does not record this thread.

    size: Returns the uncompressed bytes of the call, which become part of the span's name.
    """
    if not is_running():
        return 0
    from . import _patches  # It imports PyTorch.

    if not _patches.PROFILER_STOP.is_active:
        _patches.PROFILER_STOP.add(_end_all, only_looks=True)
    torch, key = sys.modules["torch"], next(_keys)
    with _lock, span(f"tersum:{name} ({size()} bytes)") as record:
        _open[key] = torch.futures.Future()
        record._call_end_callbacks_on_future(_open[key])
    return key


def end(key: int, work: Any = None) -> None:
    """Ends a span when a Work completes, or at once without one. Any thread may call it."""
    if key and work is not None:
        call("work_then", work._handle, _callback(), key)
    elif key:
        _end(key)


def show(work: Any, name: str, size: Callable[[], int]) -> None:
    """Shows a Work from now until its completion, if the profiler is running."""
    end(begin(name, size), work)
