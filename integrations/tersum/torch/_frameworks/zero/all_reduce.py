"""Compresses the gradient all-reduce of ZeRO 0, and of ZeRO 1 with bf16 weights and fp32 grads."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from ..._counters import all_reduce_bytes
from ..._gradients.pieces import Piece
from ..._gradients.rules import Choice
from .engine import Engine
from .private import is_a


class AllReduce(Engine):
    """Compresses the all-reduce with which a DeepSpeed engine averages gradients after backward."""

    def __init__(self, engine: Any, choice: Choice, weight_spec: str) -> None:
        """Attaches as Engine does, and replaces buffered_allreduce_fallback(). Collective."""
        super().__init__(engine, choice, weight_spec)
        self._dense = engine.buffered_allreduce_fallback
        self.partitions.replace(engine, buffered_allreduce_fallback=self._reduce)

    def _pieces(self) -> tuple[list[Piece], set[str]]:
        """Returns each non-empty parameter as one whole Piece, and the names of the trainable ones.

        If the optimizer is None or DeepSpeed's DummyOptim, none counts as trainable. It also
        records the communication dtype, and the names of the parameters whose gradients can be
        compressed.
        """
        self._dtype = self._engine.communication_data_type
        parameters = {name: one for one, name in self._names.items() if one.numel() > 0}
        if is_a(self._optimizer, "BF16_Optimizer"):
            members = [one for group in self._optimizer.bf16_groups for one in group]
            parameters = {self._name(one): one for one in members if one.numel() > 0}
        self._known = set(parameters)
        pieces = [Piece(name, 0, tuple(one.shape), self._dtype) for name, one in parameters.items()]
        if self._optimizer is None or is_a(self._optimizer, "DummyOptim"):
            return pieces, set()
        return pieces, {name for name, one in parameters.items() if one.requires_grad}

    def _gradients(self) -> tuple[dict[str, Tensor], list[Any]]:
        """Returns the current gradients to compress, by parameter name, and a list of the others.

        The others are sparse, or belong to parameters that were added after compress().
        """
        if is_a(self._optimizer, "BF16_Optimizer"):
            parameters = [one for group in self._optimizer.bf16_groups for one in group]
            gradients = [one for group in self._optimizer.fp32_groups_gradients for one in group]
        else:
            every = self._engine.module.parameters()
            parameters = [one for one in every if one.requires_grad and one.numel() > 0]
            gradients, _ = self._engine._get_gradients_for_reduction()
        ours, others = {}, []
        for parameter, gradient in zip(parameters, gradients):
            if isinstance(gradient, Tensor) and self._names.get(parameter) in self._known:
                ours[self._names[parameter]] = gradient
            elif parameter.numel() > 0:
                others.append(gradient)
        return ours, others

    def _bypass(self, gradients: list[Any], elements_per_buffer: int) -> None:
        """Averages `gradients` with DeepSpeed's own all-reduce, and counts their bytes."""
        ranks = self._backend.size()
        for one in gradients:
            if isinstance(one, Tensor):
                size = all_reduce_bytes(one.numel() * self._dtype.itemsize, ranks)
            else:
                size = (one.indices.nbytes + one.values.nbytes) * (ranks - 1)
            self.partitions.counters.count_dense(self._spread, size)
        self._dense(gradients, elements_per_buffer)

    @torch.no_grad()
    def _reduce(self, grads: list[Any] | None = None, elements_per_buffer: int = 5 * 10**8) -> None:
        """Averages all gradients in place across ranks, and blocks until done. Collective.

        Sparse gradients, and those of parameters added after compress(), stay uncompressed.

        grads: If given, only these are averaged, and without compression.
        elements_per_buffer: The bucket size of DeepSpeed's own all-reduce, for uncompressed ones.
        """
        gradients, others = self._gradients() if grads is None else ({}, grads)
        if others:
            self._bypass(others, elements_per_buffer)
        self._sums.expect(gradients)
        values = {
            name: self._division.begin(gradient, self._dtype, self._sums.device)
            for name, gradient in gradients.items()
        }
        size = all_reduce_bytes(sum(one.nbytes for one in values.values()), self._backend.size())
        self.partitions.counters.count_replaced(self._spread, size)
        self._submit(values)
        self._sums.wait()
        for name, gradient in gradients.items():
            self._division.end(values[name], gradient)
        self._listener.after_all_reduce()
