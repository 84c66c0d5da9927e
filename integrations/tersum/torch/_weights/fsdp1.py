"""Replaces the weight all-gathers of FullyShardedDataParallel, to count them or to send deltas."""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from ... import _devices, _patches
from .._counters import Counters, Hosts, Spread
from .._takeover import Takeover
from . import is_delta
from .delta import Deltas

# FSDP calls one of these methods of a handle, or _pre_forward_unshard(), before it reads, frees or
# gathers again what an all-gather of a forward or backward pass has written.
_NEED_THE_RESULT = ("prepare_gradient_for_backward", "_free_unsharded_flat_param", "needs_unshard")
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
    """

    def __init__(self, unit: Unit, counters: Counters, deltas: Deltas | None) -> None:
        """Remembers FSDP's own all-gather for the wrapped module `unit`. It installs nothing.

        `deltas` sends only the weights' changes. With None, FSDP's all-gather is used, and its
        bytes are added to `counters`.
        """
        self._unit, self._counters, self._deltas = unit, counters, deltas
        self._dense = unit.handle._all_gather_flat_param
        self._work: dist.Work | None = None

    @_patches.uncompiled
    def __call__(self, whole: Tensor) -> Any:
        """All-gathers the flat parameter into `whole`, and returns that. Collective.

        Without a Deltas, or if `whole` is not in the dtype of the forward pass, it calls FSDP's own
        all-gather. Otherwise it sends only changes, and in a forward or backward pass `whole` is
        valid only after wait().
        """
        unit, handle = self._unit, self._unit.handle
        # A full-precision gather, as for a checkpoint, would displace the copy that training needs.
        if self._deltas is None or whole.dtype != handle._fwd_bwd_param_dtype:
            size = whole.nbytes * (unit.shards - 1) / unit.shards
            self._counters.count_dense_weights(unit.shard_spread, size)
            return self._dense(whole)
        # FSDP frees a cast shard as soon as this returns, so the shard is copied into the output.
        shard = handle.flat_param.data
        with torch.inference_mode(whole.is_inference()):
            own = whole.data.view(unit.shards, -1)[handle.rank].copy_(shard)
        if handle._offload_params:  # another stream has allocated it
            _devices.keep_for_current_stream([shard])
        self._work = self._deltas.all_gather(unit.name, whole, own)
        if handle._training_state.name not in _FORWARD_OR_BACKWARD:
            self.wait()
        return whole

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
    units: Sequence[Unit], hosts: Hosts, counters: Counters, spec: str
) -> dict[Any, Deltas]:
    """Returns, by process group, the Deltas that will gather these FSDP modules. Collective.

    It allocates their copies of the weights. Groups that lie on one host are left out.
    """
    planned: dict[Any, dict[str, int]] = collections.defaultdict(dict)
    for unit in units:
        if unit.shards > 1:
            size = unit.shards * unit.shard_size * unit.handle._fwd_bwd_param_dtype.itemsize
            planned[unit.module.process_group][unit.name] = size
    made = {
        group: Deltas(group, hosts, counters, sizes, units[0].module.compute_device, spec)
        for group, sizes in planned.items()
    }
    return {group: deltas for group, deltas in made.items() if deltas.is_useful}


def replace_all_gathers(units: Sequence[Unit], takeover: Takeover, hosts: Hosts, spec: str) -> None:
    """Replaces the weight all-gathers of these FSDP modules until `takeover` closes. Collective.

    With a delta `spec`, modules that are sharded over several hosts send only the changes of their
    weights. In all other cases FSDP's own all-gather runs, and its bytes are counted.
    """
    deltas = _deltas_by_group(units, hosts, takeover.counters, spec) if is_delta(spec) else {}
    for one in deltas.values():
        takeover.at_close.callback(one.close)
    for unit in units:
        ours = deltas.get(unit.module.process_group) if unit.shards > 1 else None
        gather = _AllGather(unit, takeover.counters, ours)
        takeover.replace(unit.handle, _all_gather_flat_param=gather)
        if ours is None:
            continue
        waiting = {name: gather.before(getattr(unit.handle, name)) for name in _NEED_THE_RESULT}
        takeover.replace(unit.handle, **waiting)
    if deltas:  # A forward hook would not do, since other hooks can run before it or remove it.
        takeover.at_close.callback(_patches.FSDP1_UNSHARD.add(_wait_before_forward))


@_patches.uncompiled
def _wait_before_forward(_: None, state: Any, handle: Any) -> None:
    """Blocks until the delta all-gather of FSDP's flat parameter `handle` is done, if it has one.

    It runs after FSDP's _pre_forward_unshard(), which has started to prefetch the next module. The
    other arguments are unused.
    """
    gather = getattr(handle, "_all_gather_flat_param", None)
    if isinstance(gather, _AllGather):
        gather.wait()
