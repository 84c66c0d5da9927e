"""Writes Tersum's lines to the program's stderr, or drops them if that fails.

The program may have replaced print() or sys.stderr, and the disk of its log may be full. None of
that may end it. This file imports nothing of Tersum, so that tersum_auto can run it by its path.
"""

from __future__ import annotations

import contextlib
import functools
import io
import logging
import os
import select
import stat
import sys
import textwrap
import warnings
from collections.abc import Iterable
from typing import Any

_WIDTH = 120
_WAIT_MS = 1000  # A pipe that stays full for so long has no reader.


def _descriptor_of(stream: Any) -> int | None:
    """Returns the descriptor to which a stream would write its text unchanged, or None."""
    if type(stream) is not io.TextIOWrapper or "write" in vars(stream):
        return None
    raw = getattr(stream.buffer, "raw", stream.buffer)
    return raw.fileno() if type(raw) is io.FileIO else None


def _has_ended_line(descriptor: int) -> bool:
    """Returns whether the output is known to stand at the start of a line. Only a file tells."""
    with contextlib.suppress(OSError):
        if stat.S_ISREG((status := os.fstat(descriptor)).st_mode):
            with open(f"/proc/self/fd/{descriptor}", "rb", buffering=0) as file:
                return os.pread(file.fileno(), 1, max(0, status.st_size - 1)) in (b"", b"\n")
    return False


def _has_progress_bar() -> bool:
    """Returns whether tqdm shows a bar, which never ends its line."""
    kind = getattr(sys.modules.get("tqdm.std"), "tqdm", None)
    return bool(getattr(kind, "_instances", None))


def _write_to(stream: Any, text: str) -> bool:
    """Writes whole lines to a stream. Returns False, or raises, if it has not taken them."""
    if (descriptor := _descriptor_of(stream)) is None:
        stream.write("\n" * _has_progress_bar() + text + "\n")
        with contextlib.suppress(AttributeError):
            stream.flush()
        return True
    # Text that failed in the stream's buffer would fail again at exit, and change the status.
    stream.flush()
    lines = "\n" * (not _has_ended_line(descriptor)) + text + "\n"
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    if poll.poll(_WAIT_MS) != [(descriptor, select.POLLOUT)]:  # A write might raise SIGPIPE.
        return False
    return os.write(descriptor, lines.encode(stream.encoding, "replace")) > 0


def write(text: str) -> None:
    """Writes whole lines, of which the first begins at column 0. It never raises.

    If the program's own sys.stderr fails, it tries the one that the process began with, so that
    compression is not silent.
    """
    for stream in sys.stderr, sys.__stderr__:
        with contextlib.suppress(Exception):
            if stream is None or _write_to(stream, text):
                return


def write_message(lines: Iterable[str], unbroken: str) -> None:
    """Writes a message whose lines begin with "tersum: ". All but the first are indented.

    unbroken: A line with this text is never wrapped, so that users can copy it.
    """
    wrapped: list[str] = []
    for line in lines:
        wrapped += textwrap.wrap(
            line,
            sys.maxsize if unbroken in line else _WIDTH,
            initial_indent="tersum:   " if wrapped else "tersum: ",
            subsequent_indent="tersum:     ",
            break_long_words=False,
            break_on_hyphens=False,
        )
    write("\n".join(wrapped))


_write_once = functools.cache(write)


def _is_unasked() -> bool:
    """Returns whether TERSUM_AUTO is set, so that the program need not know of Tersum."""
    return bool(os.environ.get("TERSUM_AUTO", "").strip())


def warn(message: str, stacklevel: int = 1) -> None:
    """Calls warnings.warn(). Under TERSUM_AUTO it writes a line, since warnings may be errors."""
    if _is_unasked():
        _write_once(message)
    else:
        warnings.warn(message, stacklevel=stacklevel + 1)


class Log:
    """Passes messages to one of Tersum's loggers. Under TERSUM_AUTO it never raises."""

    def __init__(self, name: str = "tersum.torch") -> None:
        """Takes the name of the logger."""
        self._logger = logging.getLogger(name)

    def _log(self, level: int, message: str, values: tuple[Any, ...]) -> None:
        """Logs a message. Without a handler, logging would write into the buffer of sys.stderr."""
        if not _is_unasked():
            self._logger.log(level, message, *values, stacklevel=3)
            return
        with contextlib.suppress(Exception):
            if self._logger.hasHandlers():
                self._logger.log(level, message, *values, stacklevel=3)
            elif self._logger.isEnabledFor(level):
                write(message % values if values else message)

    def warning(self, message: str, *values: Any) -> None:
        """Does what Logger.warning() does."""
        self._log(logging.WARNING, message, values)

    def error(self, message: str, *values: Any) -> None:
        """Does what Logger.error() does."""
        self._log(logging.ERROR, message, values)
