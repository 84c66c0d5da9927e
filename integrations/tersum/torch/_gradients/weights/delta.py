"""All-gathers of weights of which only the changes cross between hosts."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _devices, _waits
from ...._communicator import DeltaGather
from ...._library import Error
from ...._tensors import array_of
from ...._work import Work
from ... import _groups
from ..._errors import translated
from ..counters import Counters, Hosts


def _bytes_of(tensor: Tensor) -> Tensor:
    """Shares the memory, and no version counter."""
    return tensor.data.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def _upload(host: Tensor, output: Tensor, stream: Any) -> None:
    """In the stream of the call, beside what the waiting stream still computes."""
    waiting = _devices.current_stream(output.device)
    with stream, torch.inference_mode(output.is_inference()):
        output.copy_(host, non_blocking=True)
    waiting.wait_stream(stream)


class _Gathering(_groups.Pending):
    def wait(self, timeout: Any = None) -> bool:
        with _waits.counted():
            return super().wait(timeout)


class Deltas:
    """The all-gathers of one model in one process group.

    GPU tensors pass through host memory. A call waits for the current stream, and its wait() blocks
    the host: no stream ever waits for a peer.
    """

    def __init__(
        self, group: dist.ProcessGroup, hosts: Hosts, counters: Counters, planned: Mapping[str, int]
    ) -> None:
        """Collective. planned: the bytes of each key's whole result, as far as they are known."""
        backend = _groups.backend_of(group)
        self._spread, self._counters = hosts.ask(group), counters
        self._rank, self._size = backend.rank(), backend.size()
        self._members = _groups.Members(backend, "close() the reducer, and call compress() again")
        self.is_useful = self._spread.ring > 0  # else the caller keeps its own all-gather
        self._counted = (0, 0)
        self._pending: list[Work] = []
        local_ranks = int(os.environ.get("LOCAL_WORLD_SIZE") or 0)  # other groups keep copies, too
        self._gather: DeltaGather | None = None
        if self.is_useful:
            with translated():
                self._gather = DeltaGather(backend.communicator, planned, local_ranks)

    def all_gather(self, key: str, output: Tensor, own: Tensor) -> dist.Work:
        """Collects `own` of all ranks in `output`; it may be this rank's part of that.

        Both are contiguous. A key may change its length; others than the planned ones are
        remembered while memory lasts. The result is there after wait().
        """
        if self._gather is None:
            raise RuntimeError('weights="delta" is closed, or all ranks are on one host')
        if output.nbytes != own.nbytes * self._size or output.device != own.device:
            raise ValueError(
                f"all_gather of '{key}': the output has {output.nbytes} bytes on {output.device}, "
                f"needed are {own.nbytes * self._size} on {own.device}"
            )
        if not (output.is_contiguous() and own.is_contiguous()):
            raise ValueError(f"all_gather of '{key}': the tensors must be contiguous")
        self._members.require_same()
        size, stream = own.nbytes, _devices.current_stream(output.device)
        host = target = _bytes_of(output)
        source = _bytes_of(own)
        if stream is not None:
            host = torch.empty_like(target, device="cpu", pin_memory=target.is_cuda)
            source = host.narrow(0, self._rank * size, size).copy_(source)
        with translated():
            work = self._gather.all_gather(key, array_of(source), array_of(host), async_op=True)
        self._pending = [*(one for one in self._pending if not one.done), work]
        self._counters.count_replaced(self._spread, size * (self._size - 1))

        def finish() -> None:
            self._count()
            if stream is not None:
                _upload(host, target, stream)

        return _Gathering(work, finish)

    def _count(self) -> None:
        if self._gather is not None:
            now, (sent, link) = self._gather.statistics(), self._counted
            self._counted = now["sent_bytes"], now["link_sent_bytes"]
            self._counters.count_measured(self._counted[0] - sent, self._counted[1] - link)

    def close(self) -> None:
        """Frees the copies, when the calls in flight have ended."""
        for work in self._pending:
            with contextlib.suppress(Error):  # for whoever waits for it
                work.wait()
        self._pending = []
        self._count()
        if self._gather is not None:
            self._gather.close()
        self._gather = None
