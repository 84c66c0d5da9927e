"""Replaces the weight all-gathers of FullyShardedDataParallel, to count them or to send deltas."""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _devices, _patches, _torch_private
from ..._budget import budget_of
from ..._counters import Counters, Hosts, Spread
from ..._takeover import Takeover
from ..._weights import is_delta
from ..._weights.ahead import Ahead
from ..._weights.delta import Deltas, Shards

_WEIGHTS_STAY = ("SHARD_GRAD_OP", "_HYBRID_SHARD_ZERO2")
_FORWARD_OR_BACKWARD = ("FORWARD", "BACKWARD_PRE")


class Unit(Protocol):
    """Describes one FSDP-wrapped module, whose flat parameter is cut into `shards` equal shards."""

    name: str
    module: Any
    handle: Any
    shards: int
    shard_size: int
    shard_spread: Spread


class _AllGather:
    """Replaces FSDP1's all-gather of one flat parameter, to count its bytes or send only changes.

    When it sends changes, the host waits for the result only where FSDP first needs it. So a
    module's weights travel while the host launches the kernels of the module before it.

    An early all-gather writes to FSDP's own unsharded flat parameter. FSDP takes that for freed
    until it asks for it, and the parameters keep their sharded views.
    """

    def __init__(self, unit: Unit, counters: Counters, ahead: Ahead | None) -> None:
        """Remembers FSDP's own all-gather for the wrapped module `unit`. It installs nothing.

        `ahead` guesses the next module, and has the Deltas that sends only the weights' changes.
        With None, FSDP's all-gather is used, and its bytes are added to `counters`.
        """
        self._unit, self._counters, self._ahead = unit, counters, ahead
        self.key = unit.name
        self._dense = unit.handle._all_gather_flat_param
        self._needs_unshard = unit.handle.needs_unshard
        self._allocate = unit.handle._alloc_padded_unsharded_flat_param
        self._free = unit.handle._free_unsharded_flat_param
        self._work: dist.Work | None = None
        self._is_early = False  # whether the flat parameter holds an early all-gather
        self._may_go_on = False  # whether the last all-gather was announced with take()
        self._is_regathered = False

    @_patches.uncompiled
    def __call__(self, whole: Tensor) -> Any:
        """All-gathers the flat parameter into `whole`, and returns that. Collective.

        Without an Ahead, or if `whole` is not in the dtype of the forward pass, it calls FSDP's own
        all-gather. Otherwise it sends only changes, and in a forward or backward pass `whole` is
        valid only after wait().
        """
        unit, handle, ahead = self._unit, self._unit.handle, self._ahead
        self._is_early = self._may_go_on = False  # FSDP owns the flat parameter from here on
        # A full-precision gather, as for a checkpoint, would displace the copy that training needs.
        if ahead is None or whole.dtype != handle._fwd_bwd_param_dtype:
            size = whole.nbytes * (unit.shards - 1) / unit.shards
            self._counters.count_dense_weights(unit.shard_spread, size)
            return self._dense(whole)
        shard = handle.flat_param.data
        self._is_regathered |= _torch_private.is_in_backward()
        if self._is_own_forward():
            self._work, self._may_go_on = ahead.take(self), True
        else:
            ahead.note_other(self)
        if self._work is None:
            self._work, _ = self._start(whole, shard)
        if handle._offload_params:  # another stream has allocated it
            _devices.keep_for_current_stream([shard])
        if handle._training_state.name not in _FORWARD_OR_BACKWARD:
            self.wait()
        return whole

    def _start(self, whole: Tensor, shard: Tensor) -> tuple[dist.Work, Tensor]:
        """Starts to gather the changes into `whole`. Returns the Work, and this rank's part."""
        assert self._ahead is not None
        # FSDP frees a cast shard as soon as the call has started, so it is copied into the output.
        with torch.inference_mode(whole.is_inference()):
            own = whole.data.view(self._unit.shards, -1)[self._unit.handle.rank].copy_(shard)
        return self._ahead.deltas.all_gather(self.key, whole, own), own

    def _is_own_forward(self) -> bool:
        """Returns whether FSDP is unsharding the module for its forward pass, without prefetch."""
        handle = self._unit.handle
        is_forward = handle._training_state.name == "FORWARD" and not handle._force_full_precision
        return is_forward and not self._unit.module.forward_prefetch

    def early_bytes(self) -> int:
        """Returns the size of the gathered weights, or 0 if they must not be gathered early now."""
        handle = self._unit.handle
        whole, shard = handle.flat_param._full_param_padded, handle.flat_param._local_shard
        if handle._offload_params or handle._force_full_precision:
            return 0
        is_freed = whole.untyped_storage().nbytes() == 0
        return whole.nbytes if is_freed and shard.untyped_storage().nbytes() > 0 else 0

    def room_in_training(self) -> int:
        """Returns the bytes of the gradient, and of the weights if they stay or are prefetched."""
        module, flat = self._unit.module, self._unit.handle.flat_param
        stays = module.sharding_strategy.name in _WEIGHTS_STAY
        if not (stays or self._is_regathered):
            return 0
        is_prefetched = getattr(module.backward_prefetch, "name", "") == "BACKWARD_PRE"
        return int(((stays or is_prefetched) + flat.requires_grad) * flat._full_param_padded.nbytes)

    def start_early(self) -> tuple[dist.Work, Tensor]:
        """Starts the all-gather in FSDP's stream for it. Returns its Work, and the shard sent."""
        module = self._unit.module
        with module._device_handle.stream(module._unshard_stream):
            whole, self._is_early = self._allocate(), True
            try:
                return self._start(whole, self._unit.handle.flat_param._local_shard)
            except Exception:
                self.free_early()
                raise

    def shards(self) -> Shards:
        """Returns the shard that FSDP has just cast for its all-gather."""
        shard = self._unit.handle.flat_param.data
        stream = None if shard.is_cpu else _devices.current_stream(shard.device)
        return Shards([(shard, shard.dtype)], stream)

    def free_early(self) -> None:
        """Frees the output of the early all-gather, unless FSDP is about to gather into it."""
        if self._is_early:
            self._is_early = False
            self._unit.handle.flat_param._full_param_padded.untyped_storage().resize_(0)

    def _drop_early(self) -> None:
        """Ends and frees the early all-gather of this module, if there is one."""
        if self._is_early and self._ahead is not None:
            self._ahead.interrupt()

    def needs_unshard(self) -> bool:
        """Replaces the handle's method, for which an early all-gather must not count."""
        self.wait()
        if not self._is_own_forward():
            self._drop_early()
        return self._is_early or self._needs_unshard()

    def allocate(self) -> Any:
        """Replaces the handle's method that allocates the unsharded flat parameter."""
        early = self._unit.handle.flat_param._full_param_padded
        return early if self._is_early else self._allocate()

    def free(self) -> None:
        """Replaces the handle's method that frees the unsharded flat parameter, to wait first."""
        self.wait()
        self._drop_early()
        self._free()

    def before_forward(self) -> None:
        """Waits for the weights, and then starts the all-gather of the next module."""
        self.wait()
        may_go_on, self._may_go_on = self._may_go_on, False
        if may_go_on and self._ahead is not None:
            self._ahead.go_on()

    def wait(self) -> None:
        """Blocks until the last delta all-gather has ended, if one is still in flight."""
        work, self._work = self._work, None
        if work is not None:
            work.wait()

    def before(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a wrapper of `method` that first waits for any all-gather in flight."""

        @functools.wraps(method)
        def waiting(*arguments: Any, **keywords: Any) -> Any:
            """Waits for any all-gather in flight, and then returns the result of `method`."""
            self.wait()
            return method(*arguments, **keywords)

        return waiting


def _deltas_by_group(
    units: Sequence[Unit], hosts: Hosts, counters: Counters, spec: str, model: Any
) -> dict[Any, Deltas]:
    """Returns, by process group, the Deltas that will gather these FSDP modules. Collective.

    It allocates their copies of the weights. Groups that lie on one host are left out.
    """
    planned: dict[Any, dict[str, int]] = collections.defaultdict(dict)
    for unit in units:
        if unit.shards > 1:
            size = unit.shards * unit.shard_size * unit.handle._fwd_bwd_param_dtype.itemsize
            planned[unit.module.process_group][unit.name] = size
    device = model.compute_device
    made = {
        group: Deltas(group, hosts, counters, sizes, device, spec, budget_of(model, device))
        for group, sizes in planned.items()
    }
    return {group: deltas for group, deltas in made.items() if deltas.is_useful}


def replace_all_gathers(
    units: Sequence[Unit], takeover: Takeover, hosts: Hosts, spec: str, model: Any
) -> None:
    """Replaces the weight all-gathers of the model's `units` until `takeover` closes. Collective.

    With a delta `spec`, modules that are sharded over several hosts send only the changes of their
    weights. In all other cases FSDP's own all-gather runs, and its bytes are counted.
    """
    deltas = (
        _deltas_by_group(units, hosts, takeover.counters, spec, model) if is_delta(spec) else {}
    )
    aheads = {group: Ahead(one, [model]) for group, one in deltas.items()}
    for ahead in aheads.values():
        takeover.at_close.callback(ahead.close)
    for unit in units:
        ours = aheads.get(unit.module.process_group) if unit.shards > 1 else None
        gather = _AllGather(unit, takeover.counters, ours)
        takeover.replace(unit.handle, _all_gather_flat_param=gather)
        if ours is None:
            continue
        # FSDP calls one of these, or _pre_forward_unshard(), before it reads, frees or gathers
        # again what an all-gather of a forward or backward pass has written.
        takeover.replace(
            unit.handle,
            prepare_gradient_for_backward=gather.before(unit.handle.prepare_gradient_for_backward),
            needs_unshard=gather.needs_unshard,
            _alloc_padded_unsharded_flat_param=gather.allocate,
            _free_unsharded_flat_param=gather.free,
        )
    if deltas:  # A forward hook would not do, since other hooks can run before it or remove it.
        takeover.at_close.callback(_patches.FSDP1_UNSHARD.add(_wait_before_forward))


@_patches.uncompiled
def _wait_before_forward(_: None, state: Any, handle: Any) -> None:
    """Blocks until the delta all-gather of FSDP's flat parameter `handle` is done, if it has one.

    Then the next module's starts, unless FSDP's _pre_forward_unshard(), after which this runs, has
    prefetched it. The other arguments are unused.
    """
    gather = getattr(handle, "_all_gather_flat_param", None)
    if isinstance(gather, _AllGather):
        gather.before_forward()
