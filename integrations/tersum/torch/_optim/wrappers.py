"""What else in a program may exchange the gradients that DeMo needs as each rank has made them."""

from __future__ import annotations

import logging
import sys
import weakref
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from .. import _replicas
from .._gradients import _exchanges
from .._gradients.counters import all_reduce_bytes
from .._sync.hooks import hooks_of

_log = logging.getLogger("tersum.torch")


class Wrappers:
    """Turns DDP's exchange off, and refuses all others. Frameworks may wrap the model later."""

    def __init__(self, model: nn.Module, group: dist.ProcessGroup | None) -> None:
        self._model = model
        self._ranks = set(dist.get_process_group_ranks(group or dist.group.WORLD))
        self._ddps: list[Callable[[], Any]] = []
        self._has_stepped = False
        self.bypassed_bytes = 0  # that DDP has sent, if it came after the optimizer
        self._look()

    def _look(self) -> list[Any]:
        """Returns the DDPs that were on. One among other ranks, as those of a host, stays on."""
        _replicas.require_whole(self._model, "DeMo")
        engine = getattr(sys.modules.get("deepspeed.runtime.engine"), "DeepSpeedEngine", None)
        if engine is not None and _replicas.wrappers_around(self._model, engine):
            raise ValueError("DeMo exchanges gradients itself: leave DeepSpeed out")
        found = [
            ddp
            for ddp in _replicas.wrappers_around(self._model, DistributedDataParallel)
            if len(self._ranks.intersection(dist.get_process_group_ranks(ddp.process_group))) > 1
        ]
        self._ddps = [weakref.ref(ddp) for ddp in found]
        self._refuse_options()
        were_on = [ddp for ddp in found if ddp.require_backward_grad_sync]
        for ddp in were_on:
            if ddp.process_group.rank() == 0:
                _log.warning("DeMo turns the gradient exchange of DistributedDataParallel off")
            ddp.require_backward_grad_sync = ddp.require_forward_param_sync = False
        return were_on

    def _refuse_options(self) -> None:
        for ddp in filter(None, (reference() for reference in self._ddps)):
            if ddp.static_graph:
                raise ValueError(
                    "DeMo takes the place of DistributedDataParallel, whose exchange cannot be "
                    "turned off with static_graph=True: leave that option or the wrapper out"
                )
            if ddp in _exchanges:
                raise ValueError(
                    "DeMo compresses and exchanges by itself: leave compress() and overlap() out"
                )

    def check(self, optimizer: Optimizer) -> None:
        """Before each step."""
        if hooks_of(optimizer):
            raise ValueError("DeMo keeps the replicas identical by itself: leave sync() out")
        if not self._has_stepped:
            for ddp in self._look():
                size = sum(p.nbytes for p in ddp.parameters() if p.requires_grad)
                self.bypassed_bytes += round(all_reduce_bytes(size, ddp.process_group.size()))
            self._has_stepped = True
        self._refuse_options()
        if any(getattr(ddp(), "require_backward_grad_sync", False) for ddp in self._ddps):
            raise ValueError(
                "the program turns the exchange of DistributedDataParallel on again, so DeMo would "
                "save nothing: leave require_backward_grad_sync alone, or leave DDP out"
            )
