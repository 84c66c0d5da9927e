"""Reads models that have gone through fully_shard()."""

from __future__ import annotations

import collections
import sys
from typing import Any

import torch
import torch.distributed as dist

from .... import _patches, _torch_private
from ..._attach import records
from ..._attach.kinds import base
from ..._attach.kinds.base import Collectives, Kind, Listeners, OnGather, Patches
from ..._attach.policy import Policy
from ..._attach.sizes import GradientSizes, Part, WeightSizes
from ..._attach.states import Event
from ..._weights import spec_of
from .. import all_parameters
from . import private as _private_fsdp
from .private import PostBackward, ShardedUnit
from .units import has_shards, is_sharded, units_in, will_gather


def _trained_size(unit: ShardedUnit) -> int:
    """Returns the number of trained elements in one shard of a unit."""
    return sum(unit.sizes[index] for index in unit.trainable())


class Fsdp2Kind(Kind):
    """Reads an FSDP2 model. What one call of fully_shard() reduces together is a unit."""

    nests = True
    package = _patches.FSDP1_FORWARD.module
    optional_patches = _patches.FSDP2_SETTERS

    @staticmethod
    def patches(on: Listeners, launched: Policy) -> Patches:
        def _before_sharded(state: Any, /, *_: Any, **__: Any) -> None:
            """Handles the forward pass of a module, unless that is an inner one."""
            if (model := _private_fsdp.root_about_to_run(state)) is not None:
                on.forward(model)

        def before_own_collective(module: Any, /, *_: Any, **__: Any) -> None:
            """Handles a call with which the program replaces a collective of a module."""
            for model in filter(is_sharded, list(records.living)):
                if module in set(model.modules()):
                    on.tell(model, Event.OWN_COLLECTIVE)

        setters: Patches = dict.fromkeys(_patches.FSDP2_SETTERS, before_own_collective)
        return {_patches.FSDP2_FORWARD: _before_sharded, **setters}

    @staticmethod
    def gather_patches(on_gather: OnGather) -> Patches:
        def before_unshard(unit: Any, /, *_: Any, **__: Any) -> None:
            """Runs for each unit, also if it is only prefetched."""
            model = _private_fsdp.root_of_unit(unit)
            base.tell_gather(on_gather, model, unit, _private_fsdp.will_gather_unit)

        return {_patches.FSDP2_UNSHARD: before_unshard}

    def shard_groups(self) -> list[dist.ProcessGroup]:
        units = units_in(self.model)
        return list(dict.fromkeys(one.shard_group for one in units if one.shards > 1))

    def will_gather(self) -> bool:
        return has_shards(self.model) and will_gather(self.model)

    def must_start_in_forward(self) -> bool:
        if any(unit.replicas > 1 for unit in units_in(self.model)):
            return "torch.distributed.pipelining" in sys.modules
        return self.will_gather()

    def will_reduce(self, outputs: tuple[Any, ...]) -> bool:
        if _torch_private.is_in_backward():  # FSDP is using the weights that a setup would free.
            return False
        units = [unit for unit in units_in(self.model) if PostBackward(unit).reaches_all_ranks]
        parameters = [one for unit in units for one in unit.sharded_parameters()]
        return bool(units) and base.may_reach(outputs, parameters)

    def refuse_unsupported(self) -> None:
        _private_fsdp.require_collectives()
        for unit in units_in(self.model):
            collectives = [unit.all_gather, unit.reduce_scatter]
            if unit.replicas > 1:
                collectives.append(unit.all_reduce)
            for one in collectives:
                if not getattr(one, "__module__", "").startswith(("torch.", "tersum.")):
                    own = getattr(one, "__name__", type(one).__name__)
                    raise ValueError(
                        f"the program has given fully_shard() its own collective {own}"
                    )
        super().refuse_unsupported()

    def trained_elements(self) -> int:
        return _private_fsdp.trainable_sharded_elements(filter(is_sharded, self.model.modules()))

    def unreduced_elements(self) -> int:
        trained = [one for one in all_parameters(self.model) if one.requires_grad]
        return sum(one.numel() for one in trained if not hasattr(one, "full_tensor"))

    def spec_of_weights(self, weights: str) -> str:
        return spec_of(weights)

    def gatherer_sees_gradients(self) -> bool:
        return all(unit.replicas == 1 for unit in units_in(self.model))

    def weights(self) -> WeightSizes | None:
        if not (units := [unit for unit in units_in(self.model) if unit.shards > 1]):
            return None
        parts = [
            Part.of(group, [unit.gathered_bytes() for unit in units if unit.shard_group is group])
            for group in self.shard_groups()
        ]
        elements = sum(unit.shards * sum(unit.sizes) for unit in units)
        found = WeightSizes.of(parts, elements, self._trained_fraction())
        return found._replace(has_replicas=any(unit.replicas > 1 for unit in units))

    def _reduced_parameters(self) -> list[Any]:
        """Returns the trained parameters that fully_shard() manages."""
        parameters = all_parameters(self.model)
        return [one for one in parameters if one.requires_grad and hasattr(one, "placements")]

    def _reduced_tensors(self) -> list[tuple[int, torch.dtype]]:
        """Gives each gradient the dtype in which its unit is reduced."""
        dtypes: dict[torch.Tensor, torch.dtype] = {}
        for unit in units_in(self.model):
            dtypes.update(dict.fromkeys(unit.parameters(), unit.reduced_dtype()))
        return [(one.numel(), dtypes.get(one, one.dtype)) for one in self._reduced_parameters()]

    def _messages(self, gradients: base.Buffers) -> tuple[base.Buffers, int]:
        units = units_in(self.model)
        parts = max((unit.shards for unit in units), default=1)
        return [(unit.shards * _trained_size(unit), unit.reduced_dtype()) for unit in units], parts

    def _completed(self, found: GradientSizes, counts: list[int], element: float) -> GradientSizes:
        inner = [unit for child in self.model.children() for unit in units_in(child)]
        largest = max((unit.shards * _trained_size(unit) for unit in inner), default=0)
        copies = sum(_trained_size(unit) for unit in units_in(self.model) if unit.replicas > 1)
        placements = [one.placements[0] for one in self._reduced_parameters()]
        is_scattered = bool(placements) and not any(one.is_replicate() for one in placements)
        found = base.with_window(found, element * largest, element * copies)
        return found._replace(is_scattered=is_scattered)

    def _reductions(self, is_split: bool) -> Collectives:
        if not (units := units_in(self.model)):
            return super()._reductions(is_split)
        unit = max(units, key=lambda one: one.shards * one.replicas)
        return [(unit.shard_group, True), (unit.replica_group, False)]

    def _gradient_parts(self, found: GradientSizes, collectives: Collectives) -> list[Part]:
        by_group = collections.defaultdict(list)
        for unit in filter(_trained_size, units_in(self.model)):
            count, element = _trained_size(unit), unit.reduced_dtype().itemsize
            if unit.shards > 1:
                by_group[unit.shard_group, True].append((unit.shards * count, element))
            if unit.replicas > 1:
                by_group[unit.replica_group, False].append((count, element))
        return [
            Part.of(group, [n * element for n, element in its], sum(n for n, _ in its), scatters)
            for (group, scatters), its in by_group.items()
        ]


KIND = Fsdp2Kind
