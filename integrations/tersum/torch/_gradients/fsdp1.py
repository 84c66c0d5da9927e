"""FullyShardedDataParallel with compressed gradients. Every private name of it is used here.

Each wrapped module has one flat parameter, and gets an exchange and a communication hook. The
hooks are set directly: register_comm_hook() refuses hybrid strategies, does not tell the hook whose
gradient it gets, and would make the model a root before its time.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .. import _groups
from .clipping import Clipping
from .counters import Hosts, all_reduce_bytes
from .exchange import Choice, any_remembers
from .partitions import Partitions
from .pieces import EVERY_RANK, Piece, PieceSums, choice_for, cut
from .weights import DELTA, require_same, spec_of
from .weights.fsdp1 import all_gather_of, deltas_by_group


def _without_wrappers(name: str) -> str:
    wrappers = ("", "_fsdp_wrapped_module", "_checkpoint_wrapped_module", "_orig_mod")
    return ".".join(word for word in name.split(".") if word not in wrappers)


def replica_group(module: Any) -> dist.ProcessGroup | None:
    """That of a hybrid strategy, if there are several replicas."""
    group = module._inter_node_pg if "HYBRID" in module.sharding_strategy.name else None
    return group if group is not None and group.size() > 1 else None


class Unit:
    """A wrapped module with parameters."""

    def __init__(self, name: str, module: Any, hosts: Hosts) -> None:
        self.name, self.module = _without_wrappers(name) or "root", module
        self.handle: Any = module._handle
        self.shards = module.process_group.size() if self.handle.uses_sharded_strategy else 1
        self.replicas = replica_group(module)
        self.group = module.process_group if self.replicas is None else self.replicas
        self.spread, self.shard_spread = hosts.ask(self.group), hosts.ask(module.process_group)
        is_offloaded = module.cpu_offload.offload_params  # then so are the residuals
        self.device = torch.device("cpu") if is_offloaded else module.compute_device
        flat = self.handle.flat_param
        self.names = [_without_wrappers(f"{name}.{inner}") for inner in flat._fqns]
        self.places: dict[str, slice] = {}  # in the vector that the exchange gets
        self.pieces: list[Piece] = []
        offsets, offset = [], 0
        for size, is_padding in zip(flat._numels_with_padding, flat._is_padding_mask):
            offsets += [] if is_padding else [offset]
            offset += size
        self.shard_size = -(-offset // self.shards)
        for parameter, shape, offset in zip(self.names, flat._shapes, offsets):
            self._add(Piece(parameter, 0, tuple(shape), self.handle._reduce_dtype), offset)

    def _add(self, whole: Piece, offset: int) -> None:
        size = self.shard_size
        if self.replicas is not None:
            offset -= self.module.process_group.rank() * size
            pieces = cut(whole, [(-offset, size - offset, EVERY_RANK)])
        elif self.shards == 1 or whole.dtype == torch.float64:  # which can have no owner
            pieces = cut(whole, [(0, whole.size, EVERY_RANK)])
        else:
            starts = [rank * size - offset for rank in range(self.shards)]
            pieces = cut(whole, [(start, start + size, r) for r, start in enumerate(starts)])
        if pieces:
            first = offset + pieces[0].start
            self.places[whole.parameter] = slice(first, first + sum(one.size for one in pieces))
            self.pieces += pieces

    def trainable(self) -> list[str]:
        """Those of `places` whose gradients an optimizer gets."""
        flat = self.handle.flat_param
        parameters = flat._params or [flat] * len(self.names)
        pairs = zip(self.names, parameters)
        return [name for name, one in pairs if one.requires_grad and name in self.places]


class _Hook:
    """Does what FSDP does without a hook, with the same divisions before and after the sum."""

    def __init__(self, unit: Unit, sums: PieceSums, partitions: Partitions, scaler: Any) -> None:
        self._unit, self._sums, self._partitions, self._scaler = unit, sums, partitions, scaler

    def __call__(self, _: None, gradient: Tensor, shard: Tensor | None = None) -> None:
        unit, module, counters = self._unit, self._unit.module, self._partitions.counters
        if module._gradient_predivide_factor > 1:
            gradient.div_(module._gradient_predivide_factor)
        if shard is None:
            shard = gradient
        elif unit.replicas is not None:
            scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
            scatter(shard, gradient, group=module.process_group)
            counters.count_dense(unit.shard_spread, gradient.nbytes - shard.nbytes)
            gradient = shard
        values = self._sum(gradient)
        if gradient is shard:
            counters.count_replaced(unit.spread, all_reduce_bytes(shard.nbytes, unit.group.size()))
        else:
            counters.count_replaced(unit.spread, gradient.nbytes - shard.nbytes)
            values = values.view(unit.shards, -1)[unit.group.rank()]
        shard.copy_(values)
        if module._gradient_postdivide_factor > 1:
            shard.div_(module._gradient_postdivide_factor)

    def _sum(self, gradient: Tensor) -> Tensor:
        values, names = gradient.to(self._sums.device), self._unit.trainable()
        places = self._unit.places
        scale = 1.0 if self._scaler is None else self._scaler.get_scale()
        self._sums.expect(names, values.dtype)
        self._sums.submit(
            {name: values[places[name]] for name in names},
            scale * self._unit.module._gradient_postdivide_factor,
            self._partitions.clipping.lengths if self._sums.exchange.remembers else None,
        )
        for frozen in places.keys() - names:
            values[places[frozen]].zero_()
        self._sums.wait()
        return values


def _clipping_with(partitions: Partitions, clip: Callable[..., Tensor]) -> Callable[..., Tensor]:
    @functools.wraps(clip)
    def clip_grad_norm_(max_norm: float, norm_type: float = 2.0) -> Tensor:
        norm = clip(partitions.clipping.limit(max_norm), norm_type)
        partitions.follow_clipping(float(max_norm), float(norm))
        return norm

    return clip_grad_norm_


def _refuse_unsupported(model: Any) -> None:
    if model._is_root is False:
        raise ValueError(
            "this FullyShardedDataParallel is a part of another one: call compress() for the "
            "outermost"
        )
    for module in model.fsdp_modules(model):
        if module._comm_hook is not None:
            raise ValueError(
                "the model or a part of it has a communication hook already, and compress() needs "
                "that place: call compress() once, and leave register_comm_hook() out"
            )
        if module._handle is not None and any(module._handle.flat_param._param_extensions):
            raise ValueError(
                "compress() does not take FullyShardedDataParallel together with tensor "
                "parallelism: use fully_shard()"
            )


def attach(model: Any, choice: Choice, scaler: Any, weights: str) -> Partitions:
    """Compresses the gradients of `model` and of the wrapped modules in it. Collective."""
    _refuse_unsupported(model)
    sends_changes = spec_of(weights) == DELTA
    wrapped, hosts = set(model.fsdp_modules(model)), Hosts()
    units = [
        Unit(name, module, hosts)
        for name, module in model.named_modules()
        if module in wrapped and module._handle is not None
    ]
    sharded = [unit.module.process_group for unit in units if unit.shards > 1]
    require_same(DELTA if sends_changes else "", sharded)
    names = [name for unit in units for name in unit.names]
    sums = [
        PieceSums(
            unit.name,
            _groups.backend_of(unit.group),
            choice_for(choice, unit.places, names),
            unit.pieces,
            unit.trainable(),
            unit.device,
        )
        for unit in units
    ]
    groups = [group for group in (model.process_group, replica_group(model)) if group is not None]
    backends = [_groups.backend_of(group) for group in groups if group.size() > 1]
    partitions = Partitions(sums, Clipping(backends), groups[0] if len(groups) == 1 else None)
    deltas = deltas_by_group(units, hosts, partitions.counters) if sends_changes else {}
    partitions.deltas += deltas.values()
    for unit, one in zip(units, sums):  # only now, when nothing is refused any more
        partitions.replace(unit.module, _comm_hook=_Hook(unit, one, partitions, scaler))
        all_gather = all_gather_of(unit, partitions.counters, deltas.get(unit.module.process_group))
        partitions.replace(unit.handle, _all_gather_flat_param=all_gather)
    if any_remembers(partitions.exchanges(), backends):
        partitions.replace(model, clip_grad_norm_=_clipping_with(partitions, model.clip_grad_norm_))
    return partitions
