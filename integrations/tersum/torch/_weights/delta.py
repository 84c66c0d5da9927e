"""All-gathers weights losslessly, sending between hosts only what changed since the last time."""

from __future__ import annotations

import array
import collections
import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from ... import _devices, _profiler, _steps
from ..._arrays import Array
from ..._communicator import DeltaGather, vote_on_shards
from ..._exchange.sizes import Rounds, rounds_of
from ..._library import DTYPES, DeltaShard, Error
from ..._tensors import ELEMENT_TYPES
from ..._work import Work
from .. import _groups
from .._budget import USUAL, Budget
from .._counters import Counters, Hosts
from .._errors import translated
from . import DELTA, DELTA_ON_GPU

_BYTE = DTYPES["uint8"]


class Shards(NamedTuple):
    """The contiguous tensors that a framework would now lay end to end as its part of weights."""

    tensors: Sequence[tuple[Tensor, torch.dtype]]  # each with its own dtype, or one for can_cast()
    stream: Any  # the stream in which the framework would read them, or None on a CPU


def can_cast(source: torch.dtype, target: torch.dtype) -> bool:
    """Returns whether the library can compare a shard with what was sent of it as `target`."""
    is_rounded = source == torch.float32 and target in (torch.float16, torch.bfloat16)
    return source == target or is_rounded


def _described(tensor: Tensor, sent_as: torch.dtype) -> DeltaShard:
    """Describes a shard. A subclass that only wraps tensors is left out, and counts as changed."""
    address = tensor.data_ptr()
    if address and tensor.dtype != sent_as:
        source, target = ELEMENT_TYPES[tensor.dtype], ELEMENT_TYPES[sent_as]
        return DeltaShard(address, tensor.numel(), source, target)
    return DeltaShard(address, tensor.nbytes if address else 0, _BYTE, _BYTE)


def _bytes_of(tensor: Tensor) -> Array:
    """Describes the memory of a contiguous tensor as bytes, and keeps it alive."""
    size = tensor.nbytes
    return Array(tensor.data_ptr(), size, _BYTE, not tensor.is_cpu, tensor.data, (size,))


def place_of(device: torch.device, on_gpu: bool) -> str:
    """Returns the kind of memory in which a rank keeps its share of tensors on `device`."""
    return "host" if device.type == "cpu" else "device" if on_gpu else "pinned"


class _Gathering(_groups.Pending):
    """A delta all-gather in flight, whose wait() counts as a wait for communication."""

    def wait(self, timeout: Any = None) -> bool:
        """Blocks until the all-gather is done, and adds that time to the communication waits.

        `timeout` is a timedelta, or None for the call's own. Returns True.
        """
        with _steps.waiting():
            return super().wait(timeout)


class Deltas:
    """All-gathers a model's weights in one process group, sending only changes between hosts.

    It is lossless. Each host keeps a copy of the last result, to which the changes (deltas) refer.
    On a GPU a call is ordered after the work in the current stream, and returns at once. Its wait()
    blocks the host, so no stream ever waits for a peer.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        hosts: Hosts,
        counters: Counters,
        planned: Mapping[str, int],
        device: torch.device | None = None,
        spec: str = DELTA,
        budget: Budget = USUAL,
    ) -> None:
        """Allocates the copies of the weights to which the changes refer. Collective.

        If all ranks are on one host, it allocates nothing, and `is_useful` is False.

        hosts: Finds out which ranks share a host.
        counters: The model's traffic counters, to which the all-gathers are added.
        planned: The size in bytes of each gathered result, by its key in all_gather(), if known.
        device: The device of the weights. Without it, the first all-gather allocates the copies.
        spec: DELTA, or DELTA_ON_GPU to keep this rank's share of the copies on its GPU and not in
            pinned memory. CPU jobs ignore that.
        budget: Limits the buffers on a GPU, and the weights that are gathered early.
        """
        self._backend = backend = _groups.backend_of(group)
        self._spread, self._counters = hosts.ask(group), counters
        self._kept_bytes, self.budget = hosts.kept_bytes, budget
        self.size, self._planned, self._spec = backend.size(), dict(planned), spec
        self._members = _groups.Members(backend, "close() the reducer, and call compress() again")
        self.is_useful = self._spread.ring > 0  # on one host the caller keeps its own all-gather
        self._is_open, self.device = self.is_useful, device
        self.count = 0  # the all-gathers that have been started
        self._counted, self._counted_votes = (0, 0), 0
        self._pending: collections.deque[Work] = collections.deque()
        self._gathers: dict[torch.device, DeltaGather] = {}
        self._votes: _groups.Backend | None = None
        if self.is_useful and device is not None:
            self._gather_on(torch.empty(0, device=device))

    def _gather_on(self, tensor: Tensor) -> DeltaGather:
        """Returns the library's DeltaGather for the tensor's device.

        The first call for a device is collective. It empties PyTorch's cache of GPU memory, and
        allocates the copies of the weights.
        """
        device = tensor.device
        if device not in self._gathers:
            _devices.check_device(tensor)
            place = place_of(device, on_gpu=self._spec == DELTA_ON_GPU)
            _devices.release_cached_memory(device)
            fitting, limit = self.budget.fitting(self._planned), self.budget.slice_bytes
            with translated(), _devices.on_device(device):
                made = DeltaGather(self._backend.communicator, fitting, 0, place, limit)
                self._gathers[device] = made
                if self.budget.copied < 1:
                    made.limit(sum(fitting.values()))
            self._kept_bytes[place] += (kept := made.statistics()["remembered_bytes"])
            self._counters.count_copy(kept, sum(self._planned.values()))
        return self._gathers[device]

    def all_gather(self, key: str, output: Tensor, own: Tensor) -> dist.Work:
        """Starts to all-gather the shard `own` into `output`, and returns a Work. Collective.

        `own` may be this rank's slice of `output`. Both must keep their storage until wait() has
        returned. Then any stream may use the result. `key` names the weights whose last values the
        delta refers to. Their size may change between calls. For a key that was not in `planned`,
        those values are kept only if there is enough memory.

        Raises ValueError unless both are contiguous, on one device and of matching sizes. Raises
        RuntimeError after close(), if all ranks are on one host, or if the group's ranks have
        changed.
        """
        if not self._is_open:
            raise RuntimeError('weights="delta" is closed, or all ranks are on one host')
        if output.nbytes != own.nbytes * self.size or output.device != own.device:
            raise ValueError(
                f"all_gather of '{key}': the output has {output.nbytes} bytes on {output.device}, "
                f"but needs {own.nbytes * self.size} on {own.device}"
            )
        if not (output.is_contiguous() and own.is_contiguous()):
            raise ValueError(f"all_gather of '{key}': the tensors must be contiguous")
        self._members.require_same()
        gather = self._gather_on(output)
        source, target = _bytes_of(own), _bytes_of(output)
        stream = None if own.is_cpu else _devices.handle_of(_devices.current_stream(own.device))
        with translated():
            work = gather.all_gather(key, source, target, async_op=True, stream=stream)
        work.forget_result()
        _profiler.show(work, "weight_all_gather", lambda: output.nbytes)
        self.count += 1
        while self._pending and self._pending[0].done:
            self._pending.popleft()
        self._pending.append(work)
        self._counters.count_replaced_weights(self._spread, own.nbytes * (self.size - 1))
        return _Gathering(work, self._count)

    def keeps_most(self) -> bool:
        """Returns whether the hosts have room for a copy of half the planned weights, or more."""
        return 2 * self.statistics()["capacity_bytes"] >= sum(self._planned.values())

    def count_as_needless(self, shard_bytes: int) -> None:
        """Takes an all-gather that the framework has not used out of the uncompressed bytes."""
        self._counters.count_replaced_weights(self._spread, -shard_bytes * (self.size - 1))

    def vote(
        self, *numbers: int, check: tuple[Tensor, Shards, int] | None = None
    ) -> Callable[[], list[int]]:
        """Starts to find the maximum over all ranks of each of `numbers`. Collective.

        Returns a function that waits for the result. A vote does not wait for the all-gathers in
        flight.

        check: The part that an all-gather has sent, the present shards, and what the first number
            becomes if they differ. On a GPU one kernel compares them, and the library then votes.
        """
        self._members.require_same()
        if self._votes is None:  # a communicator of their own counts only their bytes
            self._votes = self._backend.apart()
        votes, voters = array.array("q", numbers), self._votes.communicator
        with translated():
            if check is None:
                work = voters.all_reduce(votes, op="max", async_op=True, may_spoil=True)
            else:
                sent, (tensors, stream), if_changed = check
                shards, gather = [_described(*one) for one in tensors], self._gather_on(sent)
                compared = _bytes_of(sent), shards, _devices.handle_of(stream)
                work = vote_on_shards(gather, *compared, if_changed, voters, votes)

        def result() -> list[int]:
            """Waits for the votes of all ranks."""
            with _steps.waiting(), translated():
                work.wait()
            return votes.tolist()

        return result

    def statistics(self) -> collections.Counter[str]:
        """Returns the library's counters, such as sent_bytes, summed over this rank's devices.

        The result is empty after close(), and before any copies have been allocated.
        """
        total: collections.Counter[str] = collections.Counter()
        for gather in self._gathers.values():
            total.update(gather.statistics())
        return total

    def rounds(self) -> Rounds:
        """Returns how the library has worked so far. Call it after an all-gather."""
        return max(rounds_of(gather.handle) for gather in self._gathers.values())

    def _count(self) -> None:
        """Adds the bytes that were sent since the last call to the model's counters."""
        if self._gathers:
            now, (sent, link) = self.statistics(), self._counted
            self._counted = now["sent_bytes"], now["link_sent_bytes"]
            self._counters.count_measured(self._counted[0] - sent, self._counted[1] - link)
        if self._votes is not None:
            before, self._counted_votes = self._counted_votes, self._votes.communicator.sent_bytes
            self._counters.count_sent(self._spread, self._counted_votes - before)

    def close(self) -> None:
        """Waits for all-gathers in flight, ignoring their errors, and frees the weight copies."""
        while self._pending:
            with contextlib.suppress(Error):  # the error goes to whoever waits for that call
                self._pending.popleft().wait()
        self._count()
        self._is_open = False
        while self._gathers:
            _devices.after_capture(self._gathers.popitem()[1].close)
        votes, self._votes = self._votes, None
        if votes is not None:
            _devices.after_capture(votes.shutdown)
