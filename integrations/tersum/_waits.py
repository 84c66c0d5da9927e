"""How long this process has waited for gradients and sync rounds."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

seconds = 0.0


@contextlib.contextmanager
def counted() -> Iterator[None]:
    """Adds the time that the block takes."""
    global seconds
    before, start = seconds, time.perf_counter()
    try:
        yield
    finally:
        seconds = before + time.perf_counter() - start  # a block inside counts once
