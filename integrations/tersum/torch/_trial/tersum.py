"""Tersum's side of a trial. It uses the classes through which a model's tensors would go.

Each way is timed with a tiny call for its latency, and with a brief call whose result is checked.
On a fast link, calls like the job's follow, several at a time. The shards of the tiny call have an
odd length, to check the kernels for misaligned ones. All others are aligned as the job's are.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from ... import _devices
from ..._exchange.plan import Segment
from ..._exchange.sizes import Rounds, Slices
from ..._tensors import digest_of
from .. import _groups, _link
from .._budget import USUAL
from .._counters import Counters, Hosts, _own_host
from .._gradients.exchange import Declared, Exchange
from .._gradients.rules import Choice
from .._replicas import differences
from .._weights.delta import Deltas
from . import common
from .common import COLUMNS, LONG_ENOUGH, NONE, ROW, Clock, Shape

CHANGED, UNCHANGED = "delta after a step", "delta without a step"

_CPU = torch.device("cpu")
_CHECKED = 16_384  # About so many elements are compared with the backend's.
# A brief call has so many bytes if the link is fast enough: at least, and at most on CPUs and GPUs.
_LEAST_BYTES, _MOST_ON_CPUS, _MOST_ON_GPUS = 1 << 20, 3 << 20, 8 << 20
# Beyond this rate, a link gets longer runs in proportion, since the costs of a call count for more.
_FAST_LINK = 125e6
# A run of the job's calls has at most so many bytes, seconds, calls, and calls in flight.
_RUN_BYTES, _RUN_SECONDS, _RUN_CALLS, _IN_FLIGHT = 512 << 20, 0.25, 32, 8
_LINK_BOUND = 1.1  # Larger calls cannot gain on one that is within this factor of the link's time.
_RUNS = 3
_LINE, _VECTOR = 128, 16  # the bytes of a cache line, and of the widest access of a kernel
_SHARD_COLUMNS = 1024  # A timed shard has rows, so that their scales are timed and checked too.
_LATE_STEP = 1 << 40  # No compressor warms up any more.
_WEIGHT = 0.02  # the usual size of a weight
_UPDATE = 5e-4  # A step moves a weight by this fraction of that size, as a fine-tuning does.


class _Calls(NamedTuple):
    """The calls of one timed run."""

    elements: int  # of each
    number: int = 1
    in_flight: int = 1


class _Timing(NamedTuple):
    """The fastest of some runs."""

    size: int  # the bytes of its tensors
    seconds: float
    sent: float  # the bytes that a host has sent, or a rank if there is one host


def _overlapped(start: Callable[[int], Any], calls: _Calls) -> None:
    """Makes the calls, and waits for them. start() gets the index of a tensor that is free."""
    works: collections.deque[Any] = collections.deque()
    for number in range(calls.number):
        if len(works) == calls.in_flight:
            works.popleft().wait()
        works.append(start(number % calls.in_flight))
    for work in works:
        work.wait()


class TersumSide:
    """Times Tersum's collectives, and keeps their results for the backend's side."""

    def __init__(
        self, backend: _groups.Backend, group: dist.ProcessGroup, shape: Shape, device: torch.device
    ) -> None:
        """Takes Tersum's connection to the ranks of `group`. It does not communicate."""
        self.backend, self.group, self.shape, self.device = backend, group, shape, device
        self.clock = Clock(self._largest, device)
        unit = ROW * group.size()
        self.count = unit * (math.ceil(_CHECKED / unit) | 1)  # the elements that are checked
        self.hosts, self.link, self._round_trip, self.sent = 1, math.inf, 0.0, 0
        self.ranks_here = 1  # those of the group on this host
        self.seconds: dict[str, float] = {}
        self.traffic: dict[str, float] = {}  # what a host sends for each byte, by way
        self.reports: dict[str, Slices | Rounds] = {}
        self.averages: dict[str, Tensor] = {}  # this rank's part of each result, by spec
        self.own_errors: dict[str, float] = {}  # of each compressor, when it is applied once
        self.problems: list[str] = []
        self.is_interrupted = False  # If any rank sets it, all stop before their next timed call.

    def _largest(self, value: float) -> float:
        """Returns the largest of the ranks' values. All raise if one has been interrupted."""
        values = torch.tensor([value, self.is_interrupted], dtype=torch.float64, device=_CPU)
        _groups.all_reduce(self.backend, values, "max")
        if values[1]:
            raise InterruptedError("a signal has interrupted a rank")
        return float(values[0])

    def _of_host(self, sent: float) -> float:
        """Returns a host's mean of the bytes that the ranks have sent over their links."""
        if self.hosts == 1:
            return sent
        each = torch.tensor([sent / self.hosts], dtype=torch.float64, device=_CPU)
        _groups.all_reduce(self.backend, each)
        self.sent += int(each)
        return float(each)

    def _elements(self, size: float, dtype: torch.dtype, call_bytes: int) -> int:
        """Returns the elements of a timed call of about `size` bytes.

        Its shards are aligned like those of the job's call of `call_bytes`.
        """
        ranks, element = self.group.size(), dtype.itemsize
        shard = math.ceil(call_bytes / element / ranks) if self.shape.is_scattered else 0
        step = math.gcd(shard, _LINE // element)
        unit = step * ranks * (1 if self.shape.is_scattered else COLUMNS)
        units = max(math.ceil(3 * self.count / unit), int(size / element / unit))
        return unit * ((units - 1) | 1 if step * element < _VECTOR else units)

    def _filling(self) -> float:
        """Returns the bytes with which a compressed call takes long enough to be timed."""
        return 3 * self.link * (LONG_ENOUGH + 4 * self._round_trip)

    def _brief_call(self, dtype: torch.dtype, model_bytes: int, call_bytes: int = 0) -> _Calls:
        """Returns a call that fills a slow link, and whose result a CPU can check."""
        most = _MOST_ON_CPUS if self.device == _CPU else _MOST_ON_GPUS
        size = min(self._filling(), max(model_bytes, _LEAST_BYTES), most, self.shape.most_bytes)
        return _Calls(self._elements(size, dtype, call_bytes or model_bytes))

    def _calls_of_job(
        self, dtype: torch.dtype, model_bytes: int, call_bytes: int, tiny: _Timing, brief: _Timing
    ) -> _Calls | None:
        """Returns calls like the job's, or None if the brief one says all that is needed."""
        if brief.seconds <= _LINK_BOUND * brief.sent / self.link:
            return None
        affordable = min(
            self._filling() * max(1, self.link / _FAST_LINK),
            brief.size * _RUN_SECONDS / max(brief.seconds - tiny.seconds, brief.seconds / 4),
        )
        total, memory = min(affordable, model_bytes, _RUN_BYTES), self.shape.most_bytes
        wanted = min(call_bytes or total, total / 2, memory / 2)
        elements = self._elements(wanted, dtype, call_bytes or model_bytes)
        size = elements * dtype.itemsize
        number = min(int(total / size), _RUN_CALLS)
        in_flight = min(number, memory // size, _IN_FLIGHT)
        if total < 2 * brief.size or in_flight < 2:
            return None
        return _Calls(elements, number, in_flight)

    def _note(self, way: str, tiny: _Timing, large: _Timing) -> None:
        """Keeps the time and the traffic for a byte."""
        each = common.seconds_per_byte(tiny[:2], large[:2])
        self.traffic[way] = large.sent / large.size
        # A shaper's burst lets a few bytes pass faster than the link would carry many.
        self.seconds[way] = max(each, self.traffic[way] / self.link)

    def gradient(self) -> Tensor:
        """Returns the values that this rank's gradients repeat, on the CPU."""
        return common.normal(self.group.rank()).to(self.shape.dtype)

    def weights(self, steps: int = 0) -> Tensor:
        """Returns the values that whole weights repeat, on the CPU. All ranks have the same."""
        noise = common.normal(0)
        return (_WEIGHT * (noise + steps * _UPDATE * noise.roll(1))).to(self.shape.weight_dtype)

    def _exchange(self, backend: _groups.Backend, spec: str, count: int, device: Any) -> Exchange:
        """Returns an exchange for one gradient of `count` elements, with the job's budget."""
        dtype, ranks = self.shape.dtype, backend.size()
        declared = [Declared("g", (count // COLUMNS, COLUMNS), dtype, 0)]
        if self.shape.is_scattered:
            size = count // ranks
            rows = (Segment("g", size, (count, _SHARD_COLUMNS)),)
            declared = [Declared(f"g{r}", (size,), dtype, 0, r, False, rows) for r in range(ranks)]
        budget = self.shape.budget if device == self.device else USUAL
        exchange = Exchange(backend, Choice(spec, ";"), device, budget=budget, is_probe=True)
        exchange.plan(declared)
        exchange.set_step(_LATE_STEP)
        return exchange

    def _reduce(
        self, backend: _groups.Backend, spec: str, values: Tensor, calls: _Calls, runs: int
    ) -> tuple[Tensor | None, _Timing]:
        """Averages gradients that repeat `values`, and that lie on their device.

        Returns this rank's part of the first average if there is one call, and the timing.
        """
        device, count, result = values.device, calls.elements, None
        exchanges = [self._exchange(backend, spec, count, device) for _ in range(calls.in_flight)]
        wholes = [values.new_empty(count) for _ in exchanges]
        rows = [one.chunk(backend.size() if self.shape.is_scattered else 1) for one in wholes]

        def start(index: int) -> Any:
            """Submits one of the gradients."""
            return exchanges[index].submit(range(len(rows[index])), rows[index])

        times = []
        for run in range(runs):
            for whole in wholes:
                common.fill(whole, values)
            times.append(self.clock.seconds(lambda: _overlapped(start, calls)))
            if run == 0 and calls.number == 1:
                result = rows[0][backend.rank() % len(rows[0])].to(_CPU, copy=True)
        if backend is self.backend and device == self.device:
            self.reports[spec] = exchanges[0].slices()
        name = "link_sent_bytes" if self.hosts > 1 else "sent_bytes"
        sent = self._of_host(sum(one.counters()[name] for one in exchanges)) / runs
        return result, _Timing(calls.number * wholes[0].nbytes, min(times), sent)

    def _try_gradients(self, spec: str) -> None:
        """Times the exchange with one compressor, and checks what needs no backend."""
        shape, on_cpu = self.shape, self.gradient()
        reduce = functools.partial(self._reduce, self.backend, spec)
        sizes = shape.dtype, shape.gradient_bytes, shape.gradient_call
        values, odd, brief = on_cpu.to(self.device), _Calls(self.count), self._brief_call(*sizes)
        average, tiny = reduce(values, odd, _RUNS)
        result, timing = reduce(values, brief, _RUNS)
        assert average is not None and result is not None
        self.averages[spec] = average
        for found, checked in [(average, odd), (result, brief)] if self.device != _CPU else []:
            if not common.is_identical(found, reduce(on_cpu, checked, 1)[0]):
                self.problems.append(f"the average with {spec} differs between GPU and CPU")
        if not shape.is_scattered and differences(self.backend.communicator, [digest_of(result)]):
            self.problems.append(f"the average with {spec} differs between the ranks")
        if calls := self._calls_of_job(*sizes, tiny, timing):
            timing = reduce(values, calls, 2)[1]
        self._note(spec, tiny, timing)

    def _measure_own_errors(self) -> None:
        """Lets each rank compress a gradient of the size of an average by itself."""
        alone = self.backend.apart([self.backend.rank()])
        with contextlib.closing(alone.communicator):
            values = self.gradient()[: self.count] / math.sqrt(self.group.size())
            for spec in self.shape.specs:
                result = self._reduce(alone, spec, values, _Calls(self.count), 1)[0]
                assert result is not None
                expected = common.fill(torch.empty_like(result), values)
                self.own_errors[spec] = self._largest(common.distance(result, expected))

    def _gather(self, deltas: Deltas, calls: _Calls, runs: int) -> dict[str, _Timing]:
        """Gathers weights that have changed and weights that have not, each so many times."""
        _devices.release_cached_memory(self.device)
        versions = [self.weights(steps).to(self.device) for steps in (0, 1)]
        wholes = [versions[0].new_empty(calls.elements) for _ in range(calls.in_flight)]
        length, calls = calls.elements // self.group.size(), calls._replace(number=calls.in_flight)
        own = slice(self.group.rank() * length, (self.group.rank() + 1) * length)

        def start(index: int) -> Any:
            """Gathers one of the tensors."""
            return deltas.all_gather(f"{calls} {index}", wholes[index], wholes[index][own])

        found: dict[str, _Timing] = {}
        for run in range(2 * runs + 1):  # The first sends all, and then each version comes twice.
            values, before = versions[(run + 1) // 2 % 2], deltas.statistics()["link_sent_bytes"]
            for whole in wholes:
                common.fill(whole, values)[: own.start].zero_()
                whole[own.stop :].zero_()
            seconds = self.clock.seconds(lambda: _overlapped(start, calls))
            sent = self._of_host(deltas.statistics()["link_sent_bytes"] - before)
            timing = _Timing(calls.number * wholes[0].nbytes, seconds, sent)
            way = CHANGED if run % 2 else UNCHANGED
            if run > 0:
                found[way] = min(timing, found.get(way, timing))
            if not all(common.repeats(whole, values) for whole in wholes):
                self.problems.append("delta has gathered wrong weights")
        return found

    def _try_weights(self, spec: str, is_timed: bool) -> None:
        """Checks that delta gives every weight its bits, and times it."""
        shape = self.shape
        sizes = shape.weight_dtype, shape.weight_bytes, shape.weight_call
        deltas = Deltas(self.group, Hosts(), Counters(), {}, self.device, spec, shape.budget)
        timings = self._gather(deltas, self._brief_call(*sizes), 1 + is_timed)
        tiny = self._gather(deltas, _Calls(self.count), 1 + is_timed)
        if is_timed:
            if calls := self._calls_of_job(*sizes, tiny[CHANGED], timings[CHANGED]):
                timings = self._gather(deltas, calls, _RUNS)
            for way, timing in timings.items():
                self._note(way, tiny[way], timing)
            self.reports[spec] = deltas.rounds()
        deltas.close()

    def run(self) -> None:
        """Measures the link, and tries all of Tersum's ways. Collective."""
        shape = self.shape
        names = _groups.all_gather_json(self.backend, _own_host())
        hosts, self.ranks_here = _link.members_of(names), names.count(_own_host())
        if len(hosts) > 1:
            cheap = max(shape.gradient_bytes, shape.weight_bytes) / 8
            link = _link.measure(self.backend, hosts, cheap)
            self.hosts, self.link, self._round_trip = len(hosts), link.rate, link.round_trip
            self.sent = link.probed_bytes
        if shape.gradient_bytes:
            for spec in NONE, *shape.specs:
                self._try_gradients(spec)
            self._measure_own_errors()
        if self.hosts > 1:
            for spec in shape.deltas:
                self._try_weights(spec, is_timed=spec == shape.deltas[0])
