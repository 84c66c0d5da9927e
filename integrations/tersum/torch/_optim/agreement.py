"""Checks that DeMo's replicas stay identical.

Replicas that apply the same updates diverge only if the program changes one itself. To detect that,
the ranks all-gather a hash of their weights and hyperparameters during each step's exchange.
"""

from __future__ import annotations

import ctypes
import functools
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import Tensor, nn

from ..._tensors import digests_of
from .. import _replicas


class DisagreementError(ValueError):
    """The error that all ranks raise in one step if their weights or hyperparameters differ."""


class Agreement:
    """Broadcasts the model of rank 0, and detects if the replicas diverge afterwards."""

    def __init__(self, communicator: Any, model: nn.Module, parameters: Iterable[Tensor]) -> None:
        """Overwrites the model's parameters and buffers, and `parameters`, with those of rank 0.

        It is collective. `parameters` are those of the optimizer, which may have some outside the
        model. Raises ValueError if the ranks' parameters differ in name, shape or dtype.
        """
        self._communicator, self._model = communicator, model
        self._names: dict[Tensor, str] = {}  # of the parameters that were made equal
        self.sent_bytes = self.setup_bytes = 0
        self.broadcast_new(parameters, dict(model.named_buffers()))

    def broadcast_new(
        self, parameters: Iterable[Tensor], buffers: Mapping[str, Tensor] | None = None
    ) -> None:
        """Overwrites `buffers`, and the parameters that it has not seen before, with rank 0's.

        It is collective, and looks for new parameters in the model and in `parameters`. Raises
        ValueError if the ranks' new parameters differ in name, shape or dtype.
        """
        before = self._communicator.sent_bytes
        names: dict[Tensor, str] = {p: f"parameter {i}" for i, p in enumerate(parameters)}
        names.update((p, name) for name, p in self._model.named_parameters())
        new = {name: p for p, name in names.items() if p not in self._names}
        _replicas.require_alike(self._communicator, new)
        _replicas.make_equal(self._communicator, {**new, **(buffers or {})})
        self._names = names
        self.setup_bytes += self._communicator.sent_bytes - before

    def _gather(self, own: int) -> Callable[[], list[int]]:
        """Starts to all-gather the uint32 `own`. Returns a function that waits for the list."""
        numbers = (ctypes.c_uint32 * self._communicator.size)()
        work = self._communicator.all_gather((ctypes.c_uint32 * 1)(own), numbers, async_op=True)
        self.sent_bytes += ctypes.sizeof(numbers) - ctypes.sizeof(ctypes.c_uint32)
        return lambda: list(work.wait())

    def any_rank(self, holds: bool) -> bool:
        """Returns whether `holds` is true on any rank. Collective."""
        return any(self._gather(holds)())

    def start(self, has_plan: bool, settings: Mapping[Tensor, str]) -> Callable[[], None]:
        """Starts to compare weights and hyperparameters with the other ranks. Collective.

        has_plan: whether this rank can reuse its exchange, as Momenta.has_plan() tells.
        settings: the hyperparameters of each trained parameter, as a string.

        Returns a function that waits for the others, and raises DisagreementError if one differs.
        """
        watched = [p for p in self._names if p.requires_grad]
        found = dict(zip(watched, digests_of(watched)))
        weights = {name: found.get(p, 0) for p, name in self._names.items()}
        own = {
            "has_plan": has_plan,
            "settings": [[self._names.get(p, "a new parameter"), s] for p, s in settings.items()],
        }
        hashes = self._gather(zlib.crc32(repr((own, weights)).encode()))

        @functools.cache
        def require() -> None:
            """Waits for the ranks' hashes, and raises DisagreementError if they differ."""
            if len(set(hashes())) > 1:
                ranks = _replicas.gather(self._communicator, own)
                raise DisagreementError(_difference(ranks) or self._different_weight(weights))

        return require

    def _different_weight(self, digests: Mapping[str, int]) -> str:
        """Returns an error message that names the first weight that differs. Collective."""
        found = _replicas.differences(self._communicator, list(digests.values()))
        for index, (first, second) in found.items():
            return (
                f"{list(digests)[index]} differs between ranks {first} and {second}. DeMo needs "
                "identical replicas: load the same weights on all ranks, let no other optimizer "
                'step the model, and use update="orthogonal" only where all ranks compute matrix '
                "products alike"
            )
        return "the ranks' parameters have different names: use the same model on all ranks"


def _difference(ranks: list[dict[str, Any]]) -> str:
    """Returns an error message that names the first difference between rank 0 and another rank.

    `ranks` has each rank's settings and has_plan flag. If all are equal, the message is empty.
    """
    first = ranks[0]
    rank, other = next(((r, one) for r, one in enumerate(ranks) if one != first), (0, first))
    end = [["nothing more", "DeMo"]]
    for ours, theirs in zip(first["settings"] + end, other["settings"] + end):
        if ours != theirs:
            return (
                f"rank 0 updates {ours[0]} with {ours[1]}, but rank {rank} updates {theirs[0]} "
                f"with {theirs[1]}: use the same hyperparameters, groups and frozen parameters on "
                "all ranks"
            )
    if first["has_plan"] != other["has_plan"]:
        return f"only one of ranks 0 and {rank} has loaded DeMo's state: load it on all ranks"
    return ""
