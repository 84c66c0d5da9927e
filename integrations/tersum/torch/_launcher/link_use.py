"""Follows the rate of the host's link during a run, for the launcher's last line.

Clouds lower that rate after some minutes, so the measurement before the first step may be outdated.
"""

from __future__ import annotations

import ctypes

from ..._library import call
from .._link import rate_in_words

_MOST_SAMPLES = 1024
_END = 0.1  # This fraction of the time in which the link was in use counts as the run's end.
_CHANGED = 1.3  # A rate that differs by this factor is worth a word.


def _totals() -> tuple[int, float]:
    """Returns what this process has sent to other hosts, and the seconds that this has taken."""
    sent, seconds = ctypes.c_uint64(), ctypes.c_double()
    call("link_use", ctypes.byref(sent), ctypes.byref(seconds))
    return sent.value, seconds.value


def _rate(first: tuple[int, float], last: tuple[int, float]) -> float:
    """Returns the bytes per second between two results of _totals(), or 0 if nothing was sent."""
    return (last[0] - first[0]) / (last[1] - first[1]) if last[1] > first[1] else 0


class LinkUse:
    """Keeps samples of how much this rank has sent to other hosts."""

    def __init__(self) -> None:
        self._samples: list[tuple[int, float]] = []
        self._ranks_on_host = 1

    def begin(self, ranks_on_host: int) -> None:
        """Takes the first sample, unless there is one. All ranks of a host send about as much."""
        if not self._samples:
            self._samples, self._ranks_on_host = [_totals()], ranks_on_host

    def sample(self) -> None:
        """Takes a sample, if begin() has been called. Call it before each forward pass."""
        if not self._samples:
            return
        now, first, last = _totals(), self._samples[0], self._samples[-1]
        if now[1] - last[1] > (now[1] - first[1]) / _MOST_SAMPLES:
            self._samples.append(now)
        if len(self._samples) > 2 * _MOST_SAMPLES:
            del self._samples[1::2]

    def words(self) -> str:
        """Returns a sentence on the link's rate that begins with ". ", or "" if it was not used."""
        if not self._samples or not (whole := _rate(first := self._samples[0], now := _totals())):
            return ""
        since = now[1] - _END * (now[1] - first[1])
        end = _rate(max(one for one in self._samples if one[1] <= since), now)
        words = f". During the run the link carried {rate_in_words(self._ranks_on_host * whole)}"
        if end and not whole / _CHANGED < end < whole * _CHANGED:
            words += f" on average, and {rate_in_words(self._ranks_on_host * end)} at its end"
        return f"{words}, counting waits for compression and for other ranks"
