"""The side of a trial that uses the job's own backend, such as NCCL."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

from ... import _devices, _settings
from ..._sums import exact_sums
from . import common
from .common import LONG_ENOUGH, NONE, Clock
from .tersum import TersumSide

REDUCE, GATHER = "the backend's reduction", "the backend's all-gather"

_LEAST_BYTES = 4 << 20  # Even for a small model, a call may grow so far to outlast a burst.
_RUNS = 4


class BackendSide:
    """Times the backend's collectives, and compares Tersum's results with theirs."""

    def __init__(self, ours: TersumSide, name: str) -> None:
        """Takes all its memory, so that no rank fails alone between two calls of the backend."""
        self._ours, self._name, self._group, shape = ours, name, ours.group, ours.shape
        size = max(shape.gradient_bytes, shape.weight_bytes, _LEAST_BYTES)
        self._unit = 16 * self._group.size()  # divides the bytes of each call
        size = max(min(size, shape.most_bytes * 2 // 3), 4 * ours.count)  # A shard comes on top.
        size = math.ceil(size / self._unit) * self._unit
        _devices.release_cached_memory(ours.device)  # Tersum's side has left its tensors there.
        shard = size // self._group.size()
        memory = torch.empty(size + shard, dtype=torch.uint8, device=ours.device)
        self._whole, self._shard = memory[:size], memory[size:]
        self._word = torch.zeros(1, dtype=torch.float32, device=ours.device)
        self._clock = Clock(self._largest, ours.device)
        self.seconds: dict[str, float] = {}
        self.errors: dict[str, float] = {}
        self.ring_seconds: dict[str, float] = {}
        self.sent = 0

    def _largest(self, value: float) -> float:
        """Returns the largest of the ranks' values."""
        dist.all_reduce(self._word.fill_(value), dist.ReduceOp.MAX, self._group)
        return float(self._word)

    def _views(self, size: int, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        """Returns a tensor of `size` bytes, and one for a rank's shard of it."""
        return self._whole[:size].view(dtype), self._shard[: size // self._group.size()].view(dtype)

    @exact_sums()
    def _reduce(self, whole: Tensor, shard: Tensor) -> None:
        """Sums `whole` over the ranks as the framework would, in place or into `shard`."""
        if self._ours.shape.is_all_reduced:
            dist.all_reduce(whole, group=self._group)
        else:
            scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
            scatter(shard, whole, group=self._group)

    def _gather(self, whole: Tensor, shard: Tensor) -> None:
        """Gathers the ranks' shards into `whole`."""
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
        gather(whole, shard, group=self._group)

    def _time(
        self, way: str, call: Callable[[Tensor, Tensor], None], dtype: torch.dtype, phases: int
    ) -> None:
        """Times a collective with growing tensors, until several calls in a row take long enough.

        phases: A ring would send the tensor so many times over each link.
        """
        ours, ranks = self._ours, self._group.size()
        on_link = phases * (ranks - 1) / ranks
        # TERSUM_EMULATE slows only Tersum's connections, but stands for a link that both use.
        least = on_link / ours.link if _settings.variable("TERSUM_EMULATE") else 0

        def timed(size: int, runs: int) -> float:
            """Returns the seconds of one call."""
            views = [one.zero_() for one in self._views(size, dtype)]
            self.sent += int(runs * on_link * size)
            return max(self._clock.seconds(functools.partial(call, *views), runs), least * size)

        latency, size, most = timed(self._unit, _RUNS), 256 * self._unit, len(self._whole)
        enough, seconds = LONG_ENOUGH + 4 * latency, 0.0
        while seconds < enough:
            size = min(2 * size, most)
            if size == most or timed(size, 1) >= enough:
                seconds = timed(size, _RUNS)
            if size == most:
                break
        each = common.seconds_per_byte((self._unit, latency), (size, seconds))
        self.seconds[way] = max(each, least)
        share = 1 / ours.ranks_here if ours.hosts > 1 else 1  # as a rank's counters have it
        self.ring_seconds[way] = self.seconds[way] / (share * on_link)

    def _compare_gradients(self) -> list[str]:
        """Returns what is wrong with Tersum's averages. The backend adds up in fp32."""
        ours, ranks, problems = self._ours, self._group.size(), []
        whole, shard = self._views(4 * ours.count, torch.float32)
        self._reduce(common.fill(whole, ours.gradient()[: ours.count].float()), shard)
        if ours.shape.is_all_reduced:
            shard = whole.chunk(ranks)[self._group.rank()] if ours.shape.is_scattered else whole
        exact, rounding = shard.cpu() / ranks, max(2 * torch.finfo(ours.shape.dtype).eps, 1e-5)
        for spec, found in ours.averages.items():
            error = self.errors[spec] = common.distance(found, exact)
            if spec == NONE:
                is_close = bool((found - exact).abs().max() <= rounding * exact.abs().max())
            else:  # A sum may be compressed a second time.
                twice = math.sqrt((1 + ours.own_errors[spec] ** 2) ** 2 - 1)
                is_close = error <= 1.5 * twice + rounding
            if not is_close:
                problems.append(f"the average with {spec} is {error:.1%} off {self._name}'s")
        return problems

    def _compare_weights(self) -> list[str]:
        """Returns a problem unless the backend gathers the bits that delta had to give."""
        values = self._ours.weights()
        expected = common.fill(values.new_empty(self._ours.count), values)
        whole, shard = self._views(expected.nbytes, expected.dtype)
        self._gather(whole, shard.copy_(expected.chunk(self._group.size())[self._group.rank()]))
        is_right = common.is_identical(whole.cpu(), expected)
        return [] if is_right else [f"{self._name} has gathered other weights"]

    def close(self) -> None:
        """Gives its memory back to the GPU, so that the job finds it as it was."""
        del self._whole, self._shard
        _devices.release_cached_memory(self._ours.device)

    def run(self) -> list[str]:
        """Times the collectives that the model has, and returns the problems found. Collective."""
        shape, problems = self._ours.shape, []
        if shape.gradient_bytes:
            problems += self._compare_gradients()
            self._time(REDUCE, self._reduce, shape.dtype, 2 if shape.is_all_reduced else 1)
        if shape.weight_bytes:
            problems += self._compare_weights()
            self._time(GATHER, self._gather, shape.weight_dtype, 1)
        return problems
