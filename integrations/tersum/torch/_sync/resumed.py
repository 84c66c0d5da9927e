"""Keeps the ranks' optimizers equal after a resume, in the steps that average gradients.

No sync round repairs such a step, so the replicas stay equal only if their optimizers are. But a
rank that has saved a step earlier has an older optimizer state, and its scheduler lags for good.
"""

from __future__ import annotations

import io
import weakref
import zlib
from typing import Any

import torch
from torch.optim import Optimizer

from ..._tensors import array_of
from .. import _replicas
from . import own


def _settings_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Returns each parameter group's settings that a scheduler may change, such as "lr"."""

    def is_scheduled(value: Any) -> bool:
        """Returns whether the value is a float, or a tuple of floats like Adam's betas."""
        return all(isinstance(one, float) for one in (value if type(value) is tuple else [value]))

    return [{k: v for k, v in one.items() if is_scheduled(v)} for one in optimizer.param_groups]


class ResumedOptimizers:
    """Gives all ranks' optimizers the settings, and once the state, of one rank: the leader."""

    def __init__(self, communicator: Any) -> None:
        """Does nothing to any optimizer until follow() is called."""
        self._communicator, self._has_missed_steps = communicator, False
        self._leader: int | None = None
        self._caught_up: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def follow(self, leader: int, has_missed_steps: bool) -> None:
        """Notes a resume, and whether any rank has saved fewer steps than rank `leader`."""
        self._leader, self._has_missed_steps = leader, has_missed_steps
        self._caught_up.clear()

    def _lacks_state(self, optimizer: Optimizer) -> bool:
        """Returns whether the leader is still to send this optimizer's state."""
        return self._has_missed_steps and optimizer not in self._caught_up

    def tag(self, optimizer: Optimizer | None) -> int:
        """Returns a number that differs between the ranks if they must call make_equal()."""
        if self._leader is None or optimizer is None:
            return 0
        if self._lacks_state(optimizer):
            return int(1 + self._communicator.rank)
        return 1 + zlib.crc32(repr(_settings_of(optimizer)).encode())

    def make_equal(self, optimizer: Optimizer | None) -> None:
        """Makes the optimizers of all ranks that are about to step equal. Collective.

        optimizer: None on a rank that waits in average(). Another takes its place as the leader.
        """
        offer = optimizer and (_settings_of(optimizer), self._lacks_state(optimizer))
        offers = _replicas.gather(self._communicator, offer)
        root = next(rank for rank in (self._leader or 0, *range(len(offers))) if offers[rank])
        all_settings, sends_state = offers[root]
        for group, settings in zip(optimizer.param_groups if optimizer else (), all_settings):
            group.update({k: tuple(v) if type(v) is list else v for k, v in settings.items()})
        if sends_state:
            self._send_state(optimizer, root)

    def _send_state(self, optimizer: Optimizer | None, root: int) -> None:
        """Gives all ranks the optimizer's state on rank `root`. Collective."""
        file, is_root = io.BytesIO(), self._communicator.rank == root
        if optimizer and is_root:
            torch.save(own.save_optimizer(optimizer), file)
        size = _replicas.gather(self._communicator, file.tell())[root]
        data = file.getbuffer() if is_root else bytearray(size)
        self._communicator.broadcast(array_of(torch.frombuffer(data, dtype=torch.uint8)), root)
        if optimizer:
            self._caught_up.add(optimizer)
        if optimizer and not is_root:
            own.load_optimizer(optimizer, torch.load(io.BytesIO(data), weights_only=True))
