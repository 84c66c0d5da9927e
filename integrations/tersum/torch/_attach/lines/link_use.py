"""Says in the last lines what else has crossed the link, and whether the link has slowed down."""

from __future__ import annotations

import collections
import ctypes

from ...._library import call
from ... import _link, _trial
from ..._counters import amount

_MOST_SAMPLES = 1024
_END = 0.1  # This fraction of the time in which the link was in use is the run's start or end.
_CHANGED = 1.3  # A rate that differs by this factor is not the same.


def _totals() -> tuple[int, float]:
    """Returns what this process has sent to other hosts, and the seconds that this has taken."""
    sent, seconds = ctypes.c_uint64(), ctypes.c_double()
    call("link_use", ctypes.byref(sent), ctypes.byref(seconds))
    return sent.value, seconds.value


def _rate(first: tuple[int, float], last: tuple[int, float]) -> float:
    """Returns the bytes per second between two results of _totals(), or 0 if nothing was sent."""
    return (last[0] - first[0]) / (last[1] - first[1]) if last[1] > first[1] else 0


class LinkUse:
    """Keeps the kernel's counters from the job's start, and samples of what this rank has sent."""

    def __init__(self) -> None:
        self._at_start: collections.Counter[str] = collections.Counter()
        self._interfaces: dict[str, None] = {}
        self._samples: list[tuple[int, float]] = []
        self._ranks_on_host, self._link_rate, self._trial_bytes = 1, 0.0, 0

    def start_counting(self) -> None:
        """Notes what the host has sent before this job."""
        self._at_start = _link.sent_by_interface()

    def begin(self, trial: _trial.Result, ranks_on_host: int, link_rate: float) -> None:
        """Takes the trial of a model. All ranks of a host send about as much."""
        self._interfaces.update(dict.fromkeys(trial.interfaces))
        self._trial_bytes += trial.sent
        if not self._samples:
            self._samples = [_totals()]
            self._ranks_on_host, self._link_rate = ranks_on_host, link_rate

    def sample(self) -> None:
        """Takes a sample, if begin() has been called. Call it before each forward pass."""
        if not self._samples:
            return
        now, first, last = _totals(), self._samples[0], self._samples[-1]
        if now[1] - last[1] > (now[1] - first[1]) / _MOST_SAMPLES:
            self._samples.append(now)
        if len(self._samples) > 2 * _MOST_SAMPLES:
            del self._samples[1::2]

    def _slowdown(self) -> list[str]:
        """Returns a line if transfers ran at the link's rate at first, and slower in the end.

        Clouds lower that rate after some minutes. Transfers that never filled the link have waited
        for compression or for other ranks, and say nothing of it.
        """
        if len(self._samples) < 2 / _END:
            return []
        first, now = self._samples[0], _totals()
        span = _END * (now[1] - first[1])
        early = _rate(first, min(one for one in [*self._samples, now] if one[1] >= first[1] + span))
        late = _rate(max(one for one in self._samples if one[1] <= now[1] - span), now)
        early, late = self._ranks_on_host * early, self._ranks_on_host * late
        if _CHANGED * early < self._link_rate or _CHANGED * late > min(early, self._link_rate):
            return []
        rates = map(_link.rate_in_words, (self._link_rate, late))
        return ["the link has slowed from {} to {} during the run".format(*rates)]

    def _causes(self, other: int, broadcast: int) -> list[str]:
        """Returns a line on the `other` bytes, which outweigh those of the steps."""
        if other / 2 <= broadcast <= _CHANGED * other:
            return [
                f"{amount(broadcast)} of that were the weights that DDP has broadcast: if "
                "each host loads the same ones, give DDP init_sync=False"
            ]
        return ["all else outweighs the steps: it is the job's other traffic, or other programs'"]

    def lines(self, sent: int, broadcast: int = 0) -> list[str]:
        """Returns the lines on the link, given the bytes for this host's steps and DDP's start."""
        counters = _link.sent_by_interface() - self._at_start
        total = sum(counters[name] for name in self._interfaces)
        ours = min(sent, max(0, total - self._trial_bytes))
        if not total:
            return ["other traffic is not counted: no interface of the kernel shows this link"]
        other = max(0, total - ours - self._trial_bytes)
        words = f"its host sent {amount(total)} over {' and '.join(self._interfaces)}: "
        words += f"{amount(ours)} for the steps, {amount(self._trial_bytes)} for the trial, "
        causes = self._causes(other, broadcast) if other > ours else []
        return [f"{words}and {amount(other)} for all else", *causes, *self._slowdown()]
