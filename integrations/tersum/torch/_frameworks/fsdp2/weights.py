"""Provides the weight all-gathers that fully_shard() calls in place of its own."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _patches, _steps, _torch_private
from ... import _groups
from ..._compressed import COMPRESSIBLE, compressed_all_gather, compressed_bytes
from ..._counters import Counters, Hosts
from ..._weights.ahead import Ahead
from ..._weights.delta import Shards, can_cast
from .packed import look_like_codes
from .private import ShardedUnit, Unsharding

_USUAL_BLOCK = 512  # the number of elements that share one scale


class AllGather:
    """Replaces one fully_shard() module's weight all-gather, to quantise it or only count bytes.

    The shards themselves are never quantised.
    """

    def __init__(
        self,
        unit: ShardedUnit,
        spec: str,
        hosts: Hosts,
        counters: Counters,
        exact: Collection[int] = (),
    ) -> None:
        """Prepares the all-gather of the sharded module `unit`. The caller installs it.

        spec: The compressor spec. If it is empty, FSDP's own all-gather runs.
        hosts: Knows which ranks share a host, so that `counters` can tell what leaves it.
        exact: The indices of the module's parameters that must not be quantised.
        """
        self._exact, self._has_looked = set(exact), False
        self._unit, self._spec, self._hosts, self._counters = unit, spec, hosts, counters
        self._backend = _groups.backend_of(unit.shard_group)
        named = re.search(r"block=(\d+)", spec)
        self._block = max(1, int(named[1])) if named else _USUAL_BLOCK
        self.allocate = unit.all_gather.allocate

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False
    ) -> dist.Work | None:
        """All-gathers the shard `input_tensor` into `output_tensor`, as FSDP asks. Collective.

        It quantises if there is a spec, and `group` has all the module's shards. Otherwise it runs
        FSDP's own all-gather. Returns a Work to wait for, or None if none is needed. On a GPU it
        may return a Work even without `async_op`, and it blocks despite `async_op` if the tensors
        must be padded or split by dtype.
        """
        # In a smaller group the backward pass gathers weights that have been quantised already.
        if not self._spec or group.size() != self._unit.shards:
            return self._dense(output_tensor, input_tensor, group, async_op)
        tensors = self._tensors(input_tensor)
        if any(dtype != input_tensor.dtype or length % self._block for dtype, length in tensors):
            self._gather_apart(output_tensor, input_tensor, group, tensors)
            return None
        # FSDP waits for the Work where it reads the output, and a GPU computes meanwhile.
        waits_later = async_op or not input_tensor.is_cpu
        return self._gather(output_tensor, input_tensor, group, waits_later, input_tensor.nbytes)

    def _tensors(self, own: Tensor) -> list[tuple[torch.dtype, int]]:
        """Returns the dtype and numel of each tensor in `own`, this rank's flat all-gather input.

        A tensor that must not be quantised is given as uint8, with its size in bytes. The first
        call is collective: it finds the tensors that look quantised already on any rank, and
        exempts them from quantisation for good.
        """
        found = self._unit.being_gathered()
        if not self._has_looked:  # only now, since programs load weights after sharding
            sizes = [dtype.itemsize * length for _, dtype, length in found]
            parts = zip(own.view(torch.uint8).split_with_sizes(sizes), found)
            flags = look_like_codes([part.clone().view(one[1]) for part, one in parts])
            _groups.all_reduce(self._backend, flags, "max")
            self._exact |= {one[0] for one, flag in zip(found, flags.tolist()) if flag}
            self._has_looked = True
        return [
            (torch.uint8, dtype.itemsize * length) if index in self._exact else (dtype, length)
            for index, dtype, length in found
        ]

    def _dense(self, output: Tensor, own: Tensor, group: Any, async_op: bool) -> dist.Work | None:
        """Runs FSDP's own all-gather of `own`, counts its bytes, and returns its Work or None."""
        if group.size() > 1:
            self._counters.count_dense_weights(
                self._hosts.spread(group), output.nbytes - own.nbytes
            )
        # On a GPU the call returns at once, and FSDP later lets the compute stream wait.
        with _steps.waiting() if own.is_cpu else contextlib.nullcontext():
            work: dist.Work | None = self._unit.all_gather(
                output_tensor=output, input_tensor=own, group=group, async_op=async_op
            )
        return work

    def _gather(
        self, output: Tensor, own: Tensor, group: Any, async_op: bool, dense_bytes: int
    ) -> dist.Work | None:
        """All-gathers `own` into `output`, quantised if it is fp32, bf16 or fp16, else exactly.

        It is collective, and counts the bytes. Returns a Work with `async_op`, and else None.

        dense_bytes: The size of `own` without padding, for the counters.
        """
        if own.dtype not in COMPRESSIBLE:
            return self._dense(output, own, group, async_op)
        spread, peers = self._hosts.spread(group), group.size() - 1
        self._counters.count_replaced_weights(spread, dense_bytes * peers)
        self._counters.count_sent(spread, compressed_bytes(self._spec, own) * peers)
        work = compressed_all_gather(self._backend, output, own, self._spec)
        if async_op:
            return work
        work.wait()
        return None

    def _gather_apart(
        self, output: Tensor, own: Tensor, group: Any, tensors: list[tuple[torch.dtype, int]]
    ) -> None:
        """All-gathers `own` into `output` with one blocking collective for each dtype.

        `tensors` has the dtype and numel of each tensor in `own`. Each is padded to whole
        quantisation blocks, so that no two share a scale. Tensors that are shorter than a block, or
        are not fp32, bf16 or fp16, are sent together without loss.
        """
        sizes = [dtype.itemsize * length for dtype, length in tensors]
        sources = own.view(torch.uint8).split_with_sizes(sizes)
        targets = output.view(torch.uint8).view(group.size(), sum(sizes)).split_with_sizes(sizes, 1)
        kinds = [  # bytes stay exact
            dtype if dtype in COMPRESSIBLE and length >= self._block else torch.uint8
            for dtype, length in tensors
        ]
        for kind in dict.fromkeys(kinds):
            members = [index for index, one in enumerate(kinds) if one == kind]
            block = self._block * kind.itemsize if kind in COMPRESSIBLE else 1
            zeros = own.new_zeros(block, dtype=torch.uint8)
            parts = [part for i in members for part in (sources[i], zeros[: -sizes[i] % block])]
            packed = torch.cat(parts)
            gathered = packed.new_empty(group.size(), len(packed))
            size = sum(sizes[index] for index in members)
            self._gather(gathered.view(-1).view(kind), packed.view(kind), group, False, size)
            columns = gathered.split_with_sizes([len(part) for part in parts], dim=1)
            for index, column in zip(members, columns[::2]):
                targets[index].copy_(column)


class DeltaAllGather(AllGather):
    """Replaces one fully_shard() module's weight all-gather by a lossless one of the changes.

    In the forward pass it takes over an early all-gather, and starts that of the next module.
    """

    def __init__(
        self, unit: ShardedUnit, key: str, ahead: Ahead, hosts: Hosts, counters: Counters
    ) -> None:
        """Wraps the pre-forward of the sharded module `unit`. The caller installs the all-gather.

        key: The name under which the module's last gathered weights are kept.
        ahead: Guesses the next module, and has the Deltas of the module's process group.
        hosts: Knows which ranks share a host, so that `counters` can tell what leaves it.
        """
        super().__init__(unit, "", hosts, counters)
        self.key, self._ahead, self._unsharding = key, ahead, Unsharding(unit)
        self._early: Any = None  # FSDP's record of the early all-gather
        self._is_announced = False  # whether `ahead` knows of the all-gather that FSDP starts now
        self._is_regathered = False
        self._unsharding.wrap_pre_forward(self._pre_forward)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False
    ) -> dist.Work | None:
        """Starts to all-gather the shard `input_tensor`. Returns a Work even without `async_op`.

        It is collective. If `group` has fewer ranks than the module has shards, as inside a host,
        it runs FSDP's own all-gather instead, and returns its result.
        """
        self._is_regathered |= _torch_private.is_in_backward()
        if group.size() != self._unit.shards:
            return self._dense(output_tensor, input_tensor, group, async_op)
        if not self._is_announced:
            self._ahead.note_other(self)
        # FSDP waits for the Work where it reads the output, so it prefetches on CPUs too.
        return self._ahead.deltas.all_gather(self.key, output_tensor, input_tensor)

    @contextlib.contextmanager
    def _announced(self) -> Iterator[None]:
        """Returns a context in which this module's all-gather does not count as another kind."""
        self._is_announced = True
        try:
            yield
        finally:
            self._is_announced = False

    @_patches.uncompiled
    def _pre_forward(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Runs FSDP's `original`, which unshards the module, and then starts the next all-gather.

        FSDP gathers nothing if the early all-gather of this module is still right.
        """
        if not self._unsharding.would_call(self):
            return original(*arguments, **keywords)
        results = []

        def unpack() -> None:
            """Lets FSDP unshard the module from the early all-gather."""
            self._unsharding.hand_back(self._early)
            self._early = None
            results.append(original(*arguments, **keywords))

        if self._ahead.take(self, unpack) is None:
            with self._announced():
                results.append(original(*arguments, **keywords))
        self._ahead.go_on()
        return results[0]  # only the first call ties the inputs to FSDP's backward hook

    def early_bytes(self) -> int:
        """Returns the size of the gathered weights, or 0 if they must not be gathered early now."""
        is_fit = self._unsharding.would_call(self) and self._unsharding.has_plain_shards()
        return self._unit.gathered_bytes() if is_fit else 0

    def room_in_training(self) -> int:
        """Returns the bytes of the weights and their gradient, if the backward pass needs them."""
        if not (self._is_regathered or self._unsharding.stays_after_forward()):
            return 0
        return self._unit.gathered_bytes() + self._unit.gathered_bytes(only_trained=True)

    def start_early(self) -> tuple[dist.Work, Tensor]:
        """Lets FSDP start the all-gather and forget it. Returns its Work, and the shard sent."""
        with self._announced():
            self._early, work, output = self._unsharding.start_aside()
        return work, output.view(self._unit.shards, -1)[self._unit.shard]

    def shards(self) -> Shards:
        """Returns the shards where they lie, or FSDP's copies if it pads or casts them oddly."""
        tensors = self._unsharding.unpadded_shards()
        if tensors is None or not all(can_cast(one.dtype, dtype) for one, dtype in tensors):
            with _torch_private.outside_of_transforms():
                tensors = [(one, one.dtype) for one in self._unsharding.inputs()]
        is_on_cpu = self._unit.device.type == "cpu"
        return Shards(tensors, None if is_on_cpu else self._unsharding.copy_in_stream())

    def free_early(self) -> None:
        """Frees the output of the early all-gather, which has ended and is of no use."""
        if self._early is None:  # FSDP has unpacked it
            self._unsharding.undo()
        self._early = None
