"""Checks, once for each parameter, that the ranks of a DistributedOptimizer have the same one."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from tersum._exchange.replicas import compare, table_of
from tersum._tensors import digest_of_replica as digest_of

from .mpi_ops import Max, allreduce_async_, synchronize

_REMEDY = "hvd.broadcast_parameters() and hvd.broadcast_optimizer_state()"
_WITNESSES = 4


class Replicas:
    """Knows which parameters have had their first step, and have not been compared since."""

    def __init__(self) -> None:
        self.due: set[torch.Tensor] = set()
        self._averaged: set[torch.Tensor] = set()
        self._new: set[torch.Tensor] = set()
        self._witnesses: dict[torch.Tensor, int] = {}  # the digests of the smallest new ones

    def note_averaged(self, parameters: Iterable[torch.Tensor]) -> None:
        """Notes the parameters whose gradients a reduction has combined."""
        self._new.update(set(parameters) - self._averaged)
        self._averaged |= self._new
        if not self._witnesses:
            smallest = sorted(self._new, key=torch.Tensor.numel)[:_WITNESSES]
            self._witnesses = {one: digest_of(one) for one in smallest}

    def look(self) -> None:
        """Notes the first step of a program that updates its weights without step()."""
        if any(digest_of(one) != digest for one, digest in self._witnesses.items()):
            self.note_step()

    def note_step(self) -> None:
        """Notes that the optimizer has applied these gradients."""
        self.due |= self._new
        self._new.clear()
        self._witnesses = {}

    def start(self, parameters: Iterable[torch.Tensor], key: str, process_set: Any) -> int:
        """Starts to gather the digests of the parameters that are due, and returns the handle.

        All ranks must call it if any has such a parameter. Their numbers of steps may differ.
        """
        digests = [digest_of(one) if one in self.due else None for one in parameters]
        table = torch.tensor(table_of(digests), dtype=torch.int64, device="cpu")
        return int(allreduce_async_(table, name=f"{key}.replicas", op=Max, process_set=process_set))

    def check(self, handle: int, names: Sequence[str]) -> None:
        """Waits for start(), and raises RuntimeError on all ranks if a parameter differs."""
        compare(names, synchronize(handle).tolist(), _REMEDY)
        self.due.clear()
