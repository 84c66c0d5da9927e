"""Checks, once for each parameter, that the ranks of a DistributedOptimizer have the same one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from tersum._exchange.replicas import compare
from tersum._tensors import digest_of

from .mpi_ops import Max, allreduce_

_REMEDY = "hvd.broadcast_parameters() and hvd.broadcast_optimizer_state()"


class Replicas:
    """Knows which parameters have had their first step, and have not been compared since."""

    def __init__(self) -> None:
        self.due: set[torch.Tensor] = set()
        self._averaged: set[torch.Tensor] = set()
        self._new: set[torch.Tensor] = set()

    def note_averaged(self, parameters: Iterable[torch.Tensor]) -> None:
        """Notes the parameters whose gradients a reduction has combined."""
        self._new.update(set(parameters) - self._averaged)
        self._averaged |= self._new

    def note_step(self) -> None:
        """Notes that the optimizer has applied these gradients."""
        self.due |= self._new
        self._new.clear()

    def check(self, names: Mapping[torch.Tensor, str], key: str, process_set: Any) -> None:
        """Raises RuntimeError on all ranks if a parameter that is due differs between them.

        It is collective. Ranks may have taken different numbers of steps, so they must first agree
        that one of them has a parameter that is due.
        """

        def maxima(own: list[int]) -> list[int]:
            numbers = torch.tensor(own, dtype=torch.int64, device="cpu")
            allreduce_(numbers, name=f"{key}.replicas", op=Max, process_set=process_set)
            return numbers.tolist()

        digests = [digest_of(parameter) if parameter in self.due else None for parameter in names]
        compare(list(names.values()), digests, maxima, _REMEDY)
        self.due.clear()
