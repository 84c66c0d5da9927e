"""A process group for torchft, whose collectives run on Tersum.

    from tersum.torchft import ProcessGroupTersum
    manager = torchft.Manager(pg=ProcessGroupTersum(), ...)

torchft sums whole buckets and divides by itself, so they are not compressed.
"""

from __future__ import annotations

import datetime
import os

import torch
import torch.distributed as dist

try:
    from torchft import process_group  # type: ignore[import-not-found, import-untyped, unused-ignore]
except ModuleNotFoundError as error:
    raise ImportError(f"tersum.torchft needs torchft (pip install torchft): {error}") from error

from . import _torch_private
from .torch import _GPUS, _extension
from .torch._groups import Backend, end_callbacks_at_exit
from .torch._rendezvous import meet_anywhere

__all__ = ["ProcessGroupTersum"]


class ProcessGroupTersum(process_group.ProcessGroupWrapper):
    """Takes the place of torchft's ProcessGroupGloo or ProcessGroupNCCL.

    timeout: of each configure() and each collective. A dead rank is noticed at once.

    It takes tensors on CPUs and GPUs. Waits block the host also for GPU tensors, so that a failure
    is an exception.
    """

    def __init__(self, timeout: datetime.timedelta = datetime.timedelta(seconds=60)) -> None:
        super().__init__(timeout)
        self._tersum: Backend | None = None  # of the present quorum
        self._was_aborted = False

    def _create_pg(self, store: dist.Store, rank: int, world_size: int) -> dist.ProcessGroup:
        end_callbacks_at_exit(os.getpid())
        seconds = self._timeout.total_seconds()
        name = f"torchft-{self._group_rank or 0}"
        settings = meet_anywhere(store, rank, world_size, seconds, name)
        backend = _extension.Backend.standalone(settings, rank, world_size, seconds, name)
        self._tersum, self._was_aborted = backend, False
        devices = [torch.device(one) for one in ("cpu", *_GPUS)]
        return _torch_private.process_group_of(backend, store, devices)

    def abort(self, errored: bool = True) -> None:
        """Ends the pending calls on all ranks. configure() makes the group usable again."""
        self._was_aborted = True
        super().abort(errored)
        self._tersum = None

    def shutdown(self) -> None:
        """Leaves the present quorum's job, without waiting for the other ranks."""
        backend, self._tersum = self._tersum, None
        if backend is not None:
            backend.shutdown()
        super().shutdown()

    def errored(self) -> Exception | None:
        """An error if the group needs configure() before its next call."""
        backend = self._tersum
        if self._was_aborted or (backend is not None and backend.has_failed()):
            return RuntimeError("the process group has failed or was aborted: configure() it anew")
        return None

    def set_timeout(self, timeout: datetime.timedelta) -> None:
        """For later calls, also those of the present quorum."""
        super().set_timeout(timeout)
        if (backend := self._tersum) is not None:
            _torch_private.set_timeout(backend, timeout)

    def getBackendName(self) -> str:
        return "torchft-tersum"
