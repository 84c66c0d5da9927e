"""Notices if the link has slowed down during a job, or if other traffic takes most of it."""

from __future__ import annotations

import collections
import ctypes
import statistics

from ...._library import call
from ...._steps import meter
from ...._units import amount, bandwidth
from ... import _link, _trial

_WINDOW = 0.1  # Samples are this fraction of the link's use so far apart, or one pass at first.
_MIN_SAMPLES = 16
_CHANGED, _SLOWED = 1.3, 1.5  # Figures differ by the first factor, and a rate falls by the second.
_FIRST_STEADY_STEP = 2  # Until then a job also sends its initial weights and the trial.


def _totals() -> tuple[int, float]:
    """Returns what this process has sent to other hosts, and the seconds that this has taken."""
    sent, seconds = ctypes.c_uint64(), ctypes.c_double()
    call("link_use", ctypes.byref(sent), ctypes.byref(seconds))
    return sent.value, seconds.value


class LinkUse:
    """Keeps the kernel's counters from an early step, and samples of what this rank has sent."""

    def __init__(self) -> None:
        self._start: tuple[int, collections.Counter[str]] | None = None  # a step, and the counters
        self._interfaces: dict[str, None] = {}
        self._samples: list[tuple[int, float]] = []
        self._sampled: object = None
        self._ranks_on_host, self._link_rate = 1, 0.0

    def begin(self, trial: _trial.Result, ranks_on_host: int, link_rate: float) -> None:
        """Takes the trial of a model. All ranks of a host send about as much."""
        self._interfaces.update(dict.fromkeys(trial.interfaces))
        self._ranks_on_host, self._link_rate, self._sampled = ranks_on_host, link_rate, None

    def sample(self, record: object) -> None:
        """Takes a sample before a training pass of the model with this record.

        Another model's transfers have other sizes and wait differently, so it then starts anew.
        """
        now = _totals()
        if record is not self._sampled:
            self._sampled, self._samples = record, [now]
        elif now[1] - self._samples[-1][1] > _WINDOW * (now[1] - self._samples[0][1]):
            self._samples.append(now)
        if self._start is None and self._interfaces and meter.count >= _FIRST_STEADY_STEP:
            self._start = meter.count, _link.sent_by_interface()

    def _slowdown(self) -> list[str]:
        """Returns a note if transfers ran at the link's bandwidth at first, and slower in the end.

        Clouds lower the bandwidth after some minutes. Transfers that never filled the link have
        waited for compression or for other ranks, and say nothing about it.
        """
        if len(self._samples) < _MIN_SAMPLES:
            return []
        pairs = zip(self._samples, self._samples[1:])
        rates = [self._ranks_on_host * (new[0] - old[0]) / (new[1] - old[1]) for old, new in pairs]
        early, late = statistics.median(rates[:10]), max(rates[-2:])
        if _CHANGED * early < self._link_rate or _SLOWED * late > min(early, self._link_rate):
            return []
        text = "The link's throughput has fallen from {} to {} during the run"
        return [text.format(bandwidth(self._link_rate), bandwidth(late))]

    def _other_traffic(self, step_bytes: float) -> list[str]:
        """Returns a note if the kernel has sent more than twice the bytes of the steps."""
        if self._start is None or (steps := meter.count - self._start[0]) <= 0:
            return []
        counters = _link.sent_by_interface() - self._start[1]
        other = sum(counters[name] for name in self._interfaces) / steps - step_bytes
        if other <= step_bytes:
            return []
        text = f"Other traffic takes {amount(other)} per step on {' and '.join(self._interfaces)}"
        return [f"{text}, such as checkpoints, other collectives or other programs"]

    def notes(self, step_bytes: float) -> list[str]:
        """Returns the findings on the link, given the bytes that this host sends in a step."""
        return [*self._slowdown(), *self._other_traffic(step_bytes)]
