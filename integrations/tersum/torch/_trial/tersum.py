"""Tersum's side of a trial. It uses the classes through which a model's tensors would go."""

from __future__ import annotations

import contextlib
import functools
import math

import torch
import torch.distributed as dist
from torch import Tensor

from .. import _groups, _link
from .._budget import USUAL
from .._counters import Counters, Hosts, _own_host
from .._gradients.exchange import Declared, Exchange
from .._gradients.rules import Choice
from .._replicas import digest
from .._weights.delta import Deltas
from . import common
from .common import COLUMNS, LONG_ENOUGH, NONE, ROW, Clock, Shape

CHANGED, UNCHANGED = "delta after a step", "delta without a step"

_CPU = torch.device("cpu")
_CHECKED = 16_384  # About so many elements are compared with the backend's.
# A timed call has so many bytes if the link is fast enough: at least, and at most on CPUs and GPUs.
_LEAST_BYTES, _MOST_ON_CPUS, _MOST_ON_GPUS = 1 << 20, 3 << 20, 8 << 20
_ROUND_BYTES = 16 << 20  # what delta takes at a time in a job, unless the GPU has little room
_RUNS = 3
_LATE_STEP = 1 << 40  # No compressor warms up any more.
_WEIGHT, _UPDATE = 0.02, 1e-5  # the usual sizes of a weight and of its change in fine-tuning


class TersumSide:
    """Times Tersum's collectives, and keeps their results for the backend's side."""

    def __init__(
        self, backend: _groups.Backend, group: dist.ProcessGroup, shape: Shape, device: torch.device
    ) -> None:
        """Takes Tersum's connection to the ranks of `group`. It does not communicate."""
        self.backend, self.group, self.shape, self.device = backend, group, shape, device
        self.clock = Clock(self._largest, device)
        self._unit = ROW * group.size()
        self.count = self._unit * math.ceil(_CHECKED / self._unit)  # the elements that are checked
        self.hosts, self.link, self._round_trip, self.sent = 1, math.inf, 0.0, 0
        self.seconds: dict[str, float] = {}
        self.bits: dict[str, float] = {}
        self.averages: dict[str, Tensor] = {}  # this rank's part of each result, by spec
        self.own_errors: dict[str, float] = {}  # of each compressor, when it is applied once
        self.problems: list[str] = []

    def _largest(self, value: float) -> float:
        """Returns the largest of the ranks' values."""
        values = torch.tensor([value], dtype=torch.float64, device=_CPU)
        _groups.all_reduce(self.backend, values, "max")
        return float(values)

    def _on_link(self, size: float) -> float:
        """Returns the seconds of the link for the `size` bytes that each rank has sent over it."""
        each = sum(_groups.all_gather_json(self.backend, size)) / self.hosts
        self.sent += int(each)
        return float(each / self.link)

    def _timed_count(self, dtype: torch.dtype, model_bytes: int, round_bytes: int = 0) -> int:
        """Returns the elements of a call that takes long enough to be timed.

        round_bytes: The call may be large enough for two rounds of this size.
        """
        filling = 3 * self.link * (LONG_ENOUGH + 4 * self._round_trip)
        most = _MOST_ON_CPUS if self.device == _CPU else max(_MOST_ON_GPUS, 2 * round_bytes)
        size = min(filling, max(model_bytes, _LEAST_BYTES), most, self.shape.most_bytes)
        return max(4 * self.count, int(size / dtype.itemsize / self._unit) * self._unit)

    def gradient(self, count: int) -> Tensor:
        """Returns this rank's gradient of `count` elements, on the CPU."""
        return common.repeated(common.normal(count, self.group.rank()).to(self.shape.dtype), count)

    def weights(self, count: int, steps: int = 0) -> Tensor:
        """Returns whole weights on the CPU, which are the same on all ranks."""
        noise = common.normal(count, 0)
        values = _WEIGHT * noise + steps * _UPDATE * noise.roll(1)
        return common.repeated(values.to(self.shape.weight_dtype), count)

    def _reduce(
        self, backend: _groups.Backend, spec: str, gradient: Tensor, device: torch.device, runs: int
    ) -> tuple[Tensor, float, int]:
        """Returns this rank's part of the average, the seconds for it, and the bytes sent."""
        whole, dtype = torch.empty_like(gradient, device=device), gradient.dtype
        rows, declared = [whole], [Declared("g", (len(whole) // COLUMNS, COLUMNS), dtype, 0)]
        if self.shape.is_scattered:
            rows = list(whole.chunk(backend.size()))
            declared = [Declared(f"g{r}", (len(row),), dtype, 0, r) for r, row in enumerate(rows)]
        exchange, times = Exchange(backend, Choice(spec, ";"), device), []
        exchange.plan(declared)
        exchange.set_step(_LATE_STEP)
        for run in range(runs):
            whole.copy_(gradient)
            times.append(self.clock.seconds(lambda: exchange.submit(range(len(rows)), rows).wait()))
            if run == 0:
                result = rows[backend.rank() % len(rows)].to(_CPU, copy=True)
        sent = exchange.counters()["link_sent_bytes" if self.hosts > 1 else "sent_bytes"]
        return result, min(times), sent // runs

    def _try_gradients(self, spec: str, small: Tensor, large: Tensor) -> None:
        """Times the exchange with one compressor, and checks what needs no backend."""
        reduce = functools.partial(self._reduce, self.backend, spec)
        self.averages[spec], latency, _ = reduce(small, self.device, _RUNS)
        result, seconds, self.bits[spec] = reduce(large, self.device, _RUNS)
        each = common.seconds_per_byte((small.nbytes, latency), (large.nbytes, seconds))
        # A shaper's burst lets a few bytes pass faster than the link would carry many.
        self.seconds[spec] = max(each, self._on_link(self.bits[spec]) / large.nbytes)
        if self.device != _CPU and not common.is_identical(result, reduce(large, _CPU, 1)[0]):
            self.problems.append(f"the average with {spec} differs between GPU and CPU")
        digests = _groups.all_gather_json(self.backend, digest(result))
        if not self.shape.is_scattered and len(set(digests)) > 1:
            self.problems.append(f"the average with {spec} differs between the ranks")

    def _measure_own_errors(self, gradient: Tensor) -> None:
        """Lets each rank compress a gradient of the size of an average by itself."""
        alone = self.backend.apart([self.backend.rank()])
        with contextlib.closing(alone.communicator):
            values = gradient / math.sqrt(self.group.size())
            for spec in self.shape.specs:
                result = self._reduce(alone, spec, values, _CPU, 1)[0]
                self.own_errors[spec] = self._largest(common.distance(result, values))

    def _gather(
        self, spec: str, count: int, runs: int, round_bytes: int = 0
    ) -> dict[str, tuple[float, float]]:
        """Gathers weights. Returns the seconds, and those of the link alone, by kind of call."""
        versions, rank = [self.weights(count, steps) for steps in (0, 1)], self.group.rank()
        whole = torch.empty_like(versions[0], device=self.device)
        own = whole.chunk(self.group.size())[rank]
        found: dict[str, tuple[float, float]] = {}
        planned, budget = {"w": whole.nbytes}, USUAL._replace(slice_bytes=round_bytes)
        deltas = Deltas(self.group, Hosts(), Counters(), planned, self.device, spec, budget)
        for call in range(2 * runs + 1):  # The first sends all, and then each version comes twice.
            expected, sent = versions[(call + 1) // 2 % 2], deltas.statistics()["link_sent_bytes"]
            whole.zero_()
            own.copy_(expected.chunk(self.group.size())[rank])
            seconds = self.clock.seconds(lambda: deltas.all_gather("w", whole, own).wait())
            times = seconds, self._on_link(deltas.statistics()["link_sent_bytes"] - sent)
            way = CHANGED if call % 2 else UNCHANGED
            if call > 0:
                found[way] = min(times, found.get(way, times))
            if not common.is_identical(whole.cpu(), expected):
                self.problems.append(f"{spec} has gathered wrong weights")
        deltas.close()
        return found

    def _try_weights(self) -> None:
        """Times delta, and checks that it gives every weight its bits.

        A rank's threads pack the pieces of a round side by side. If it is alone on its host, the
        trial's small rounds would leave all but one of them idle. Its buffers then take no GPU
        memory, so it gets the rounds of a real job.
        """
        shape, element = self.shape, self.shape.weight_dtype.itemsize
        rounds = _ROUND_BYTES if self.hosts == self.group.size() else 0
        count = self._timed_count(shape.weight_dtype, shape.weight_bytes, rounds)
        latencies = self._gather(shape.deltas[0], self.count, 2)
        times = self._gather(shape.deltas[0], count, _RUNS, rounds)
        for way, (seconds, on_link) in times.items():
            small, large = (self.count * element, latencies[way][0]), (count * element, seconds)
            self.seconds[way] = max(common.seconds_per_byte(small, large), on_link / large[0])
        for spec in shape.deltas[1:]:
            self._gather(spec, self._timed_count(shape.weight_dtype, shape.weight_bytes), 1)

    def run(self) -> None:
        """Measures the link, and tries all of Tersum's ways. Collective."""
        shape = self.shape
        hosts = _link.members_of(_groups.all_gather_json(self.backend, _own_host()))
        if len(hosts) > 1:
            cheap = max(shape.gradient_bytes, shape.weight_bytes) / 8
            link = _link.measure(self.backend, hosts, cheap)
            self.hosts, self.link, self._round_trip = len(hosts), link.rate, link.round_trip
            self.sent = link.probed_bytes
        if shape.gradient_bytes:
            large = self.gradient(self._timed_count(shape.dtype, shape.gradient_bytes))
            for spec in NONE, *shape.specs:
                self._try_gradients(spec, self.gradient(self.count), large)
            dense = max(1, self.bits[NONE])
            self.bits = {one: 8 * shape.dtype.itemsize * n / dense for one, n in self.bits.items()}
            self._measure_own_errors(self.gradient(self.count))
        if shape.deltas and self.hosts > 1:
            self._try_weights()
