"""Counts the time that this process has spent waiting for gradients and sync rounds."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

seconds = 0.0


@contextlib.contextmanager
def counted() -> Iterator[None]:
    """Adds the time spent inside the context to this module's `seconds`."""
    global seconds
    before, start = seconds, time.perf_counter()
    try:
        yield
    finally:
        seconds = before + time.perf_counter() - start  # nested contexts count only once
