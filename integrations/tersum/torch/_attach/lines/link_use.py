"""Says in the last lines what else has crossed the link, and whether the link has slowed down."""

from __future__ import annotations

import collections
import ctypes
import statistics

from ...._library import call
from ... import _link, _trial
from ..._counters import amount

_WINDOW = 0.1  # Samples are this fraction of the link's use so far apart, or one pass at first.
_FEWEST_SAMPLES = 16
_CHANGED, _SLOWED = 1.3, 1.5  # Figures differ by the first factor, and a rate falls by the second.


def _totals() -> tuple[int, float]:
    """Returns what this process has sent to other hosts, and the seconds that this has taken."""
    sent, seconds = ctypes.c_uint64(), ctypes.c_double()
    call("link_use", ctypes.byref(sent), ctypes.byref(seconds))
    return sent.value, seconds.value


class LinkUse:
    """Keeps the kernel's counters from the job's start, and samples of what this rank has sent."""

    def __init__(self) -> None:
        self._at_start: collections.Counter[str] = collections.Counter()
        self._interfaces: dict[str, None] = {}
        self._samples: list[tuple[int, float]] = []
        self._sampled: object = None
        self._ranks_on_host, self._link_rate, self._trial_bytes = 1, 0.0, 0

    def start_counting(self) -> None:
        """Notes what the host has sent before this job."""
        self._at_start = _link.sent_by_interface()

    def begin(self, trial: _trial.Result, ranks_on_host: int, link_rate: float) -> None:
        """Takes the trial of a model. All ranks of a host send about as much."""
        self._interfaces.update(dict.fromkeys(trial.interfaces))
        self._trial_bytes += trial.sent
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

    def _slowdown(self) -> list[str]:
        """Returns a line if transfers ran at the link's rate at first, and slower in the end.

        Clouds lower that rate after some minutes. Transfers that never filled the link have waited
        for compression or for other ranks, and say nothing of it.
        """
        if len(self._samples) < _FEWEST_SAMPLES:
            return []
        pairs = zip(self._samples, self._samples[1:])
        rates = [self._ranks_on_host * (new[0] - old[0]) / (new[1] - old[1]) for old, new in pairs]
        early, late = statistics.median(rates[:10]), max(rates[-2:])
        if _CHANGED * early < self._link_rate or _SLOWED * late > min(early, self._link_rate):
            return []
        words = "the link has slowed from {} to {} during the run, unless a rank has become late"
        return [words.format(_link.rate_in_words(self._link_rate), _link.rate_in_words(late))]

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
