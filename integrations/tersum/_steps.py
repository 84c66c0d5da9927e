"""Measures the optimizer steps of this process, and reports them to the library.

A front end follows its models, and marks phases, waits and updates. The library compares the ranks,
and gives the same figures to the summary, the logs, the metrics, tersum-status and the timeline.
Nothing here communicates or waits for a GPU.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import dataclasses
import enum
import json
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from ctypes import POINTER, c_char_p, c_double, c_int, c_size_t
from itertools import pairwise, starmap
from typing import Any

from . import _profiler
from ._library import call

ALL_STEPS = 256  # the library keeps so many
_BYTES = "sent_bytes", "dense_bytes", "weight_bytes", "dense_weight_bytes"
_MAX_PENDING, _MAX_SPANS = 128, 1 << 16

Counts = Mapping[str, float]


class Phase(enum.IntEnum):
    """What the compute stream does. The values from 0 on are the library's TERSUM_PHASE_*."""

    OTHER = -1
    INPUT = 0
    FORWARD = 1
    BACKWARD = 2
    OPTIMIZER = 3
    INPUT_AND_FORWARD = 4
    WAIT = 5
    LOADER = 6


class _Span(ctypes.Structure):
    """tersum_span_t"""

    _fields_ = (("phase", c_int), ("begin", c_double), ("end", c_double))


class Traffic(ctypes.Structure):
    """tersum_step_traffic_t"""

    _fields_ = tuple((name, c_double) for name in ("micro_batches", "sent_micro_batches", *_BYTES))


class _Record(ctypes.Structure):
    """tersum_step_record_t"""

    _fields_ = (
        ("size", c_size_t),
        ("rank", c_int),
        ("begin", c_double),
        ("end", c_double),
        ("spans", POINTER(_Span)),
        ("span_count", c_size_t),
        ("traffic", Traffic),
        ("job", c_char_p),
    )


class Summary(ctypes.Structure):
    """tersum_step_summary_t, which holds means over recent steps."""

    _fields_ = (
        ("size", c_size_t),
        ("steps", c_size_t),
        ("compute_seconds", c_double),
        ("exposed_seconds", c_double),
        ("straggler_seconds", c_double),
        ("waited_seconds", c_double),
        ("slowest_rank", c_int),
        ("bottleneck", c_char_p),
        ("traffic", Traffic),
    )

    @property
    def seconds(self) -> float:
        """The step time."""
        return float(self.compute_seconds + self.exposed_seconds + self.straggler_seconds)


@dataclasses.dataclass(frozen=True)
class Job:
    """The settings of a model. The timeline records them for tersum-plan."""

    entry: str  # "auto", "launcher", "compress", "sync", "horovod" or "jax"
    framework: str
    compressor: str
    weights: str = "none"
    accumulation: str = "none"
    hosts: int = 0  # 0 if unknown
    gradient_bits: float = 0  # of an uncompressed element, or 0 if unknown


class Clock:
    """Tells when the compute stream reaches a point of the program. A CPU is there at once."""

    def stamp(self, phase: Phase | None) -> Any:
        """Returns a token for the present point, or None if it cannot be timed.

        phase: The phase that begins here, or None at either end of a wait or a data loader's call.
        """
        return time.monotonic()

    def time_of(self, stamp: Any) -> float | None:
        """Returns the time of the oldest unread token, or None if the stream has not reached it."""
        return float(stamp)


@dataclasses.dataclass(eq=False)
class _Model:
    read: Callable[[], Counts | None]
    job: Job
    counts: Counts


def counts_of(statistics: Counts) -> dict[str, float]:
    """Returns the counts for follow(). With several hosts, only the bytes between them count."""
    link = "link_" if statistics.get("link_dense_bytes") else ""
    return {"passes": statistics["steps"], **{n: statistics.get(link + n, 0) for n in _BYTES}}


class Meter:
    """Divides the time of this process into optimizer steps, and these into phases and waits."""

    def __init__(self) -> None:
        self.count = 0  # the completed steps
        self.job: Job | None = None  # that of the model which has sent most in the last step
        self.on_step: Callable[[], object] = lambda: None  # runs after each step
        self._models: list[_Model] = []
        self._rank, self._clock = 0, Clock()
        # These events wait until the stream has reached them: (clock, stamp, handler, argument).
        self._pending: collections.deque[tuple[Clock, Any, Any, Any]] = collections.deque()
        self._reading = threading.Lock()
        self._waits = self._passes = 0
        self._applied = [0]  # the values of _passes at the other optimizers' updates in this step
        self._leader = self._rival = 0  # the ids of optimizers
        self._pid, self._is_loading, self._load_begin = 0, False, 0.0
        # These describe the oldest step that the library does not have yet.
        self._spans: list[tuple[Phase, float, float]] = []
        self._phase, self._begin, self._phase_begin, self._wait_begin = Phase.OTHER, 0.0, 0.0, 0.0

    @property
    def is_active(self) -> bool:
        """Whether it follows a model."""
        return bool(self._models)

    @property
    def has_begun(self) -> bool:
        """Whether it has seen a backward pass since it became active."""
        return bool(self._passes or self._leader)

    def follow(
        self, read: Callable[[], Counts | None], job: Job, rank: int, clock: Clock | None = None
    ) -> Callable[[], None]:
        """Adds a model's traffic to the steps, until the returned function is called.

        read: Returns the model's totals as counts_of() does, without waiting, or None if the model
            is gone. They may include the job's `gradient_bits`, once these are known.
        clock: The clock of the model's GPU, if it has one.
        """
        is_first, self._rank, self._pid = not self._models, rank, os.getpid()
        if clock is not None or is_first:
            self._clock = clock or Clock()
        self._models.append(model := _Model(read, job, read() or {}))
        if is_first:
            self._passes, self._applied, self._leader, self._rival = 0, [0], 0, 0
            self._post(Phase.OTHER, self._restart, None)

        def stop() -> None:
            if model in self._models:
                self._models.remove(model)

        return stop

    def enter(self, phase: Phase) -> None:
        """Notes that the compute stream begins a phase."""
        if self._models:
            self._passes += phase is Phase.BACKWARD
            self._post(phase, self._change_phase, phase)

    def count_passes(self, count: int) -> None:
        """Counts backward passes, for a front end that does not see when they begin."""
        self._passes += count

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Returns a context in which the program waits for communication.

        On a GPU, only the time for which the compute stream runs out of work counts.
        """
        is_outermost = self._waits == 0
        try:
            self._waits += 1
            if is_outermost and self._models:
                self._post(None, self._begin_wait, None)
            with _profiler.span("tersum:wait") if is_outermost else contextlib.nullcontext():
                yield
        finally:
            self._waits -= 1
            if is_outermost and self._models:
                self._post(None, self._end_wait, None)

    def load(self, fetch: Callable[..., Any], *arguments: Any) -> Any:
        """Returns fetch(*arguments), which is a data loader's next batch, and times that call.

        A loader inside another one, in a worker process or on a prefetching thread is not timed.
        """
        is_main = os.getpid() == self._pid and threading.current_thread() is threading.main_thread()
        if self._is_loading or not (is_main and self._models):
            return fetch(*arguments)
        try:
            self._is_loading = True
            self._post(None, self._begin_load, None)
            return fetch(*arguments)
        finally:
            self._is_loading = False
            self._post(None, self._end_load, None)

    def note_update(self, optimizer: int) -> None:
        """Notes that the optimizer with this id has updated its parameters, which may end a step.

        If a program has several optimizers, the first that follows a backward pass leads, until
        another makes two updates in a row without it.
        """
        if not self._models:
            return
        if not self._passes or (self._leader and optimizer not in (self._leader, self._rival)):
            self._rival = self._rival or optimizer * bool(self._passes)
            if self._passes > self._applied[-1]:
                self._applied.append(self._passes)
            self.enter(Phase.OTHER)
            return
        self._leader, self._rival = optimizer, 0
        traffic, self._passes, self._applied = self._take_traffic(), 0, [0]
        self.count, self.job = self.count + 1, traffic[1]
        call("step_count")
        self._post(Phase.OTHER, self._end_step, traffic)
        self.read_clock()
        self.on_step()

    def summary(self, steps: int = ALL_STEPS) -> Summary | None:
        """Returns the means of the last `steps` steps that are measured, or None if none is."""
        self.read_clock()
        summary = Summary(size=ctypes.sizeof(Summary))
        call("step_summarise", steps, ctypes.byref(summary))
        return summary if summary.steps else None

    def read_clock(self) -> None:
        """Handles the events that the compute stream has reached. It does not wait."""
        if not self._reading.acquire(blocking=False):  # A signal handler may have interrupted it.
            return
        try:
            while self._pending:
                clock, stamp, handle, argument = self._pending[0]
                if (now := clock.time_of(stamp)) is None:
                    return
                self._pending.popleft()
                handle(max(now, self._phase_begin, self._wait_begin), argument)
            if len(self._spans) > _MAX_SPANS:  # The program runs without optimizer steps.
                self._restart(self._spans[-1][2], None)
        finally:
            self._reading.release()

    def _post(self, phase: Phase | None, handle: Callable[[float, Any], None], value: Any) -> None:
        """Arranges the call handle(time, value) for when the stream has reached this point."""
        if (stamp := self._clock.stamp(phase)) is not None:
            self._pending.append((self._clock, stamp, handle, value))
        if len(self._pending) > _MAX_PENDING:
            self.read_clock()

    def _take_traffic(self) -> tuple[Traffic, Job | None]:
        """Returns what the models have sent since the last call, and the main one's settings."""
        # The passes for different optimizers, as in a GAN, are not micro-batches of one update.
        updates = pairwise([*self._applied, self._passes])
        batches = max(later - earlier for earlier, later in updates)
        traffic, job, most = Traffic(micro_batches=batches), None, -1.0
        for model in list(self._models):
            before, model.counts = model.counts, model.read() or model.counts
            new = {name: max(0, now - before.get(name, 0)) for name, now in model.counts.items()}
            passes = min(batches, new.get("passes", 0))
            traffic.sent_micro_batches = max(traffic.sent_micro_batches, passes)
            for name in _BYTES:
                setattr(traffic, name, getattr(traffic, name) + new.get(name, 0))
            if (size := new.get("dense_bytes", 0) - new.get("dense_weight_bytes", 0)) > most:
                bits = model.counts.get("gradient_bits", model.job.gradient_bits)
                job, most = dataclasses.replace(model.job, gradient_bits=bits), size
        return traffic, job

    # ---- the handlers of events ----

    def _restart(self, now: float, _: None) -> None:
        self._spans, self._phase = [], Phase.OTHER
        self._begin = self._phase_begin = now

    def _change_phase(self, now: float, phase: Phase) -> None:
        ended = self._phase
        if ended is Phase.OTHER:  # What follows tells what the program has done meanwhile.
            following = {Phase.FORWARD: Phase.INPUT, Phase.BACKWARD: Phase.INPUT_AND_FORWARD}
            ended = following.get(phase, ended)
        if phase is self._phase:
            return
        if ended is not Phase.OTHER:
            self._spans.append((ended, self._phase_begin, now))
        self._phase, self._phase_begin = phase, now

    def _begin_wait(self, now: float, _: None) -> None:
        self._wait_begin = now

    def _end_wait(self, now: float, _: None) -> None:
        self._spans.append((Phase.WAIT, max(self._wait_begin, self._begin), now))
        self._wait_begin = now

    def _begin_load(self, now: float, _: None) -> None:
        self._load_begin = now

    def _end_load(self, now: float, _: None) -> None:
        self._spans.append((Phase.LOADER, min(now, max(self._load_begin, self._begin)), now))

    def _end_step(self, now: float, sent: tuple[Traffic, Job | None]) -> None:
        self._change_phase(now, Phase.OTHER)
        (traffic, job), count = sent, len(self._spans)
        settings = json.dumps(vars(job)).encode() if job else None
        spans, size = (_Span * count)(*starmap(_Span, self._spans)), ctypes.sizeof(_Record)
        record = _Record(size, self._rank, self._begin, now, spans, count, traffic, settings)
        self._restart(now, None)
        call("step_report", ctypes.byref(record))


meter = Meter()
waiting = meter.waiting
