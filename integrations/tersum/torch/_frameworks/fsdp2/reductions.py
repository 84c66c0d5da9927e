"""Provides the reduce-scatter and the all-reduce that fully_shard() calls in place of its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _torch_private
from ..._compressed import COMPRESSIBLE
from ..._counters import Counters, Spread, all_reduce_bytes
from . import private as _private_fsdp
from .flight import Flight
from .local import Module
from .stage import Stage


class DenseReduceScatter:
    """Calls FSDP's own reduce-scatter, and counts its bytes."""

    def __init__(
        self, reduce_scatter: Any, spread: Spread, counters: Counters, fit: Callable[[], None]
    ) -> None:
        """Wraps FSDP's `reduce_scatter`, and will count its bytes in `counters`.

        spread: The fraction of those bytes that goes to other hosts.
        fit: As for ReduceScatter.
        """
        self._reduce_scatter, self._spread, self._counters = reduce_scatter, spread, counters
        self._fit = fit

    def allocate(self, *arguments: Any, **keywords: Any) -> Any:
        """Allocates a buffer for FSDP in its own way, once there is room for it."""
        self._fit()
        return self._reduce_scatter.allocate(*arguments, **keywords)

    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: Any,
        op: Any,
        async_op: bool = False,
    ) -> Any:
        """Counts the bytes as uncompressed, and returns the result of FSDP's reduce-scatter."""
        self._counters.count_dense(self._spread, input_tensor.nbytes - output_tensor.nbytes)
        return self._reduce_scatter(output_tensor, input_tensor, group, op, async_op)


class _Compressed:
    """The base class of the compressed reduce-scatter and all-reduce that fully_shard() calls."""

    def __init__(self, stage: Stage, flight: Flight, announce: Callable[[], None]) -> None:
        """Stores its arguments.

        stage: Runs one module's collective, and keeps its residuals.
        flight: The process group's queue of collectives whose results are added to .grad later.
        announce: Is called before each reduction in which all ranks of the model take part.
        """
        self._stage, self._unit, self._flight = stage, stage.unit, flight
        self._announce = announce

    def _begin(self, output: Tensor, size: float, is_extra: bool = False) -> list[int] | None:
        """Counts the `size` bytes that FSDP would send, and finds what is being reduced.

        Returns the indices of the parameters whose gradients go into FSDP's buffer `output`.
        Returns None if its dtype cannot be compressed, and the caller must then use FSDP's own
        collective. Raises RuntimeError if this release of PyTorch lays the buffer out in an unknown
        way.

        is_extra: Without Tersum, FSDP would not have made this call.
        """
        stage, present = self._stage, self._unit.being_reduced()
        if is_extra:  # This takes back what the lines below count for FSDP.
            stage.counters.count_replaced(stage.spread, -size)
        if output.dtype not in COMPRESSIBLE:
            stage.steps += 1
            stage.counters.count_dense(stage.spread, size)
            return None
        if sum(self._unit.sizes[index] for index in present) != output.numel():
            raise RuntimeError(_private_fsdp.FSDP_IS_UNKNOWN)
        stage.counters.count_replaced(stage.spread, size)
        return present

    def _reduce(self, output: Tensor, whole: Tensor, present: list[int]) -> None:
        """Reduces `whole` across ranks for `output`, divided as FSDP would. Collective.

        If this is the module's last collective in a backward pass, and no hook or offload reads the
        gradient at once, `output` gets zeros and the result is added to .grad later. An all-reduce
        needs room for a copy to do so. Otherwise this blocks, and writes the result into `output`.

        whole: A matrix with a row for each shard, or `output` as one row for an all-reduce. It may
            be overwritten.
        present: The indices of the parameters whose gradients each row holds.
        """
        stage, unit = self._stage, self._unit
        if unit.replicas == 1 or _private_fsdp.PostBackward(unit).reaches_all_ranks:
            self._announce()
        stage.steps += 1
        divisors = unit.divisors(whole.dtype, unit.shards, unit.replicas)
        divisor = divisors.scatter if stage.is_scatter else divisors.reduce
        self._flight.finish_earlier(stage)
        if stage.is_scatter:
            is_late = unit.replica_group is None
        else:
            is_late = whole.nbytes <= self._flight.most
        is_late = is_late and _torch_private.is_in_backward() and not unit.reads_gradients_at_once()
        if is_late and not stage.is_scatter:
            self._flight.fit(whole.nbytes)
            whole = whole.clone()
        started = stage.start(whole, present, divisor, self._flight.finish)
        if is_late:
            self._flight.add(stage, started, divisors.after)
            output.fill_(-0.0)  # adding -0.0 leaves every value bitwise identical
        else:
            output.copy_(stage.finish(started))


class ReduceScatter(_Compressed):
    """The compressed reduce-scatter that fully_shard() calls across the shards of one replica."""

    local: Module | None = None  # keeps the micro-batches before a step's last inside each host

    def __init__(
        self, stage: Stage, flight: Flight, announce: Callable[[], None], fit: Callable[[], None]
    ) -> None:
        """Takes the arguments of _Compressed, and `fit`, which fits the model into its budget."""
        super().__init__(stage, flight, announce)
        self._fit = fit

    def allocate(self, size: Any, *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Allocates a buffer for FSDP. It is always new, because an exchange may keep it."""
        self._fit()
        return torch.empty(size, dtype=dtype, device=device)

    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> Any:
        """Reduce-scatters a module's flat gradient, which may be overwritten. Collective.

        `output_tensor` gets this rank's shard of the result, or zeros if that is added to .grad
        later. It returns None, and ignores `op` and `async_op`. Only for a dtype that cannot be
        compressed does it call FSDP's own reduce-scatter instead, and return its result.
        """
        size, local = input_tensor.nbytes - output_tensor.nbytes, self.local
        present = self._begin(output_tensor, size, local is not None and local.is_deferred)
        if present is None:
            return self._unit.reduce_scatter(output_tensor, input_tensor, group, op, async_op)
        whole = input_tensor.view(group.size(), output_tensor.numel())
        if local is None or not local.keep(output_tensor, whole, present):
            self._reduce(output_tensor, whole, present)
        return None


class AllReduce(_Compressed):
    """The compressed all-reduce across the replicas of one shard, as in HSDP."""

    def __init__(self, stage: Stage, flight: Flight, announce: Callable[[], None]) -> None:
        """Remembers the module's current all-reduce as `dense`. The arguments are _Compressed's."""
        super().__init__(stage, flight, announce)
        self.dense = stage.unit.all_reduce

    def __call__(self, tensor: Tensor, group: dist.ProcessGroup, op: Any) -> None:
        """All-reduces a module's gradient shard in place. Collective.

        `tensor` gets the result, or zeros if that is added to .grad later. `op` is used only for a
        dtype that cannot be compressed, which goes to the original all-reduce.
        """
        present = self._begin(tensor, all_reduce_bytes(tensor.nbytes, group.size()))
        if present is None:
            self.dense(tensor=tensor, group=group, op=op)
        else:
            self._reduce(tensor, tensor.unsqueeze(0), present)


class NoAllReduce:
    """Replaces HSDP's all-reduce under sync(), so that each replica keeps its own gradients."""

    def __call__(self, tensor: Tensor, group: dist.ProcessGroup, op: Any) -> None:
        """Sends nothing, but multiplies `tensor` in place by the group's size if `op` is SUM.

        The gradient then has the scale that FSDP expects from an all-reduce.
        """
        if op == dist.ReduceOp.SUM:
            tensor.mul_(group.size())
