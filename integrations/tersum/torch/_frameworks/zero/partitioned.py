"""Compresses the gradients of ZeRO 1 and 2."""

from __future__ import annotations

import math
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor

from .... import _devices
from ..._counters import all_reduce_bytes
from ..._gradients.pieces import EVERY_RANK, Piece, cut
from ..._gradients.rules import Choice
from ..._gradients.waiting import WaitingWindow
from ..._gradients.window import Window
from ..._weights.delta import place_of
from .engine import Engine, replaced
from .passes import OwnPasses
from .private import has_compact_sums, without_division


class Partitioned(Engine):
    """Compresses ZeRO 1 and 2 gradients, and sends each rank the sums of its own partition only.

    A gradient is submitted when DeepSpeed would put it into a bucket. When it leaves the Window,
    DeepSpeed gets the average for its buckets, and handles it as usual but without collectives.
    """

    _comes_by_owner = True  # A partition is one run of consecutive parameters.

    def __init__(self, engine: Any, choice: Choice, weight_spec: str) -> None:
        """Attaches as Engine does, and replaces the optimizer's gradient reduction. Collective."""
        super().__init__(engine, choice, weight_spec)
        optimizer = self._optimizer
        limit, self._knows_room = self._most_in_flight, False
        device = torch.device(engine.device)
        self._window = Window(limit, self._deliver, device=device, most=self._most)
        if self._sums.exchange.payloads_wait:
            release = optimizer.clear_grad_attribute
            self._window = WaitingWindow(limit, self._deliver, release, self._sums, self._most)
        self._groups: dict[Tensor, int] = {}  # each parameter's index into the optimizer's groups
        self._put_into_bucket = optimizer.reduce_independent_p_g_buckets_and_remove_grads
        self._epilogue = optimizer.independent_gradient_partition_epilogue
        self._passes = OwnPasses(engine, self.partitions, self._take)
        self.partitions.replace(
            optimizer,
            reduce_independent_p_g_buckets_and_remove_grads=self._passes.offer,
            independent_gradient_partition_epilogue=self._end_backward,
        )

    def _pieces(self) -> tuple[list[Piece], set[str]]:
        """Returns the parameters cut at the borders of ZeRO's partitions, and their names.

        Each piece's sum goes to the rank whose partition holds it. But a matrix that Muon updates
        and that spans partitions stays whole, and goes to all ranks.
        """
        optimizer, cuts = self._optimizer, {}
        has_muon = "muon" in type(optimizer.optimizer).__name__.lower()
        for group, parameters in enumerate(optimizer.bit16_groups):
            for one in parameters:
                key = optimizer.get_param_id(one)
                owners = sorted(optimizer.param_to_partition_ids[group].get(key, []))
                starts = [int(optimizer.grad_start_offset[group][rank][key]) for rank in owners]
                if len(owners) > 1 and has_muon and getattr(one, "use_muon", False):
                    owners, starts = [EVERY_RANK], [0]  # each of them needs the whole matrix
                whole = Piece(
                    self._name(one), 0, tuple(one.shape), optimizer.get_param_comm_dtype(one)
                )
                cuts[one] = cut(whole, zip(starts, [*starts[1:], one.numel()], owners))
        pieces = [piece for one in self._names for piece in cuts.get(one, [])]
        return pieces, {piece.parameter for piece in pieces}

    def _limit(self, pieces: list[Piece], is_short_of_memory: bool) -> float:
        """Returns how many gradient elements may be in flight: reduce_bucket_size, or infinity.

        ZeRO 2 always has the limit. ZeRO 1 keeps all gradients anyway, so it has it only if it
        `is_short_of_memory`, and any of `pieces` needs a copy in another dtype for communication.
        """
        optimizer = self._optimizer
        if optimizer.partition_gradients or (is_short_of_memory and self._holds_copies(pieces)):
            return int(optimizer.reduce_bucket_size)
        return math.inf

    def _holds_copies(self, pieces: list[Piece]) -> bool:
        """Returns True for ZeRO 2, and for ZeRO 1 if it sends gradients in another dtype."""
        optimizer = self._optimizer
        return any(optimizer.partition_gradients or one.dtype != optimizer.dtype for one in pieces)

    def _lets_payloads_wait(self) -> bool:
        """Returns True for ZeRO 2, whose link would otherwise work in one direction at a time."""
        return bool(self._optimizer.partition_gradients)

    def _step(self, *arguments: Any, **keywords: Any) -> None:
        """Runs the optimizer step as Engine does. The first one sets the room for payloads.

        An optimizer on the CPU has made its state by then. The payloads of two equal hosts get half
        of what the shares have left of their budget.
        """
        super()._step(*arguments, **keywords)
        if isinstance(self._window, WaitingWindow) and not self._knows_room:
            self._knows_room, device = True, self._sums.device
            room = self._hosts.room(self._backend, place_of(device, on_gpu=False), device)
            self._window.room = room // self._backend.size()

    def _is_own(self, parameter: Tensor) -> bool:
        """Returns whether any part of the parameter lies in this rank's partition."""
        optimizer = self._optimizer
        return bool(optimizer.is_param_in_current_partition[optimizer.get_param_id(parameter)])

    @torch.no_grad()
    def _take(self, parameter: Tensor, group: int, is_extra: bool = False) -> None:
        """Starts to sum a parameter's gradient across ranks, where DeepSpeed would bucket it.

        It ignores a gradient that is missing, empty or not ready, and blocks if too much is in
        flight. ZeRO 2 clears .grad if this rank owns no part of it. Raises RuntimeError for a
        parameter's second gradient in one backward pass.

        group: The index of the parameter's group in the optimizer.
        is_extra: DeepSpeed alone would not send this gradient.
        """
        optimizer = self._optimizer
        gradient = optimizer.get_gradient_for_reduction(parameter)
        is_ready = getattr(parameter, "ds_grad_is_ready", True)
        if gradient is None or parameter.numel() == 0 or not is_ready:
            return
        if self._window.has_seen(parameter) or (self._local and self._local.has_seen(parameter)):
            raise RuntimeError(
                f"{self._names[parameter]} got two gradients in one backward pass, but ZeRO "
                "accepts only one. With activation checkpointing, pass use_reentrant=False"
            )
        self._groups[parameter] = group
        values, crosses = self._begin_sum(parameter, gradient, self._deliver)
        is_scattered = (  # otherwise DeepSpeed would all-reduce
            optimizer.contiguous_gradients
            and optimizer.reduce_scatter
            and not optimizer.use_multi_rank_bucket_allreduce
        )
        size = all_reduce_bytes(values.nbytes, self._backend.size())
        if not is_extra:
            size = size / 2 if is_scattered else size
            self.partitions.counters.count_replaced(self._spread, size)
        if optimizer.partition_gradients and not self._is_own(parameter):
            optimizer.clear_grad_attribute(parameter)
        if crosses:
            self._window.add(parameter, self._sums, [self._names[parameter]], values)
            self._window.fit()

    def _take_zeros(self, parameter: Any) -> None:
        """Starts to exchange a gradient of zeros for the parameter."""
        self._optimizer.setup_buckets()
        parameter.grad = torch.zeros_like(parameter)
        self._take(parameter, self._groups[parameter], is_extra=True)

    def _without_collectives(self) -> AbstractContextManager[None]:
        """Returns a context in which DeepSpeed's buckets are neither reduced nor divided."""
        optimizer = self._optimizer
        return replaced(
            optimizer,
            **without_division(self._engine),
            allreduce_bucket=lambda bucket, dtype, *_, **__: optimizer.flatten(bucket).to(dtype),
            gradient_reduction_w_predivide=lambda bucket, dtype: bucket.to(dtype),
        )

    def _deliver(self, sums: dict[Tensor, Tensor]) -> None:
        """Puts the averaged gradients into DeepSpeed's buckets, and empties `sums`.

        sums: The finished flat sums by parameter. Those outside this rank's partition are dropped.
        """
        with self._without_collectives():
            for parameter in list(sums):
                values = sums.pop(parameter)
                if self._is_own(parameter):
                    self._give_back(parameter, self._groups[parameter], values)

    @torch.no_grad()
    def _end_backward(self) -> None:
        """Waits for all sums and gives them to DeepSpeed, at the end of a backward pass.

        It then runs DeepSpeed's own gradient epilogue, with its collectives turned off.
        """
        self._passes.end()
        self._finish_locally()
        self._window.finish()
        with self._without_collectives():
            self._epilogue()

    def _give_back(self, parameter: Tensor, group: int, values: Tensor) -> None:
        """Turns the sum `values` into the parameter's gradient, and puts that into ZeRO's bucket.

        If ZeRO accumulates in a compact buffer and `values` has another dtype than the gradient,
        this rank's part is added there directly, and the bucket gets zeros.

        group: The index of the parameter's group in the optimizer.
        """
        optimizer, rank = self._optimizer, self._backend.rank()
        if self._local is not None:
            self._local.join()  # What follows may change the pieces of other ranks, too.
        gradient = optimizer.get_gradient_for_reduction(parameter)
        if gradient is None:  # It has waited. A view would keep `values` after DeepSpeed's copy.
            gradient = parameter.grad = values.view(parameter.shape).to(parameter.dtype).data
        _devices.keep_for_current_stream([gradient])  # DeepSpeed frees it once it is in a bucket
        self._division.end(values, gradient)
        if values.dtype != gradient.dtype and has_compact_sums(optimizer, group):
            # DeepSpeed accumulates in fp32, and without rounding to the gradient's dtype first.
            key = optimizer.get_param_id(parameter)
            start = int(optimizer.grad_start_offset[group][rank][key])
            place = int(optimizer.grad_partition_insertion_offset[group][rank][key])
            own = values[start : start + int(optimizer.partition_size[group]) - place]
            total = optimizer._get_compact_grad_partition_slice(group, rank, key, len(own))
            total.add_(own.to(total))
            gradient.zero_()
        self._put_into_bucket(parameter, group)
