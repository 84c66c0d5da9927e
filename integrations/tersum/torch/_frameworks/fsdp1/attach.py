"""Reads models that FullyShardedDataParallel has wrapped."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist

from .... import _patches, _torch_private
from ..._attach.kinds import base
from ..._attach.kinds.base import Collectives, Kind, Listeners, OnGather, Patches
from ..._attach.policy import Policy
from ..._attach.sizes import GradientSizes, Part, WeightSizes
from ..._attach.states import Event
from . import private as flat


def _is_split(wrapper: Any) -> bool:
    """Returns whether a FullyShardedDataParallel shards its parameters at all."""
    return bool(wrapper.sharding_strategy.name != "NO_SHARD")


def _note_wrapper(_: None, wrapper: Any, /, *__: Any, **___: Any) -> None:
    """Takes a FullyShardedDataParallel for the root of all that it contains."""
    for module in wrapper.fsdp_modules(wrapper):
        base.roots[module] = weakref.ref(wrapper)


class Fsdp1Kind(Kind):
    """Reads an FSDP1 model, in which each wrapper has flattened its parameters into one."""

    nests = True

    @staticmethod
    def patches(on: Listeners, launched: Policy) -> Patches:
        def before_forward(wrapper: Any, /, *_: Any, **__: Any) -> None:
            """Handles the forward pass of a wrapper, unless that is an inner one."""
            if (model := flat.flat_root_about_to_run(wrapper)) is not None:
                on.forward(model)

        def give_way(model: Any, /, *_: Any, **__: Any) -> None:
            """Runs before the program registers a communication hook."""
            on.tell(model, Event.OWN_HOOK)

        found: Patches = {_patches.FSDP1_FORWARD: before_forward}
        return {**found, _patches.FSDP1_HOOK: give_way} if launched.chooses else found

    @staticmethod
    def gather_patches(on_gather: OnGather) -> Patches:
        def before_wrapper(wrapper: Any, /, *_: Any, **__: Any) -> None:
            """Runs before each wrapper, which gathers at the start of its forward pass."""
            is_root = flat.flat_root_about_to_run(wrapper) is not None
            if is_root and base.root_of(wrapper) is not wrapper:
                _note_wrapper(None, wrapper)
            base.tell_gather(on_gather, base.root_of(wrapper), wrapper, flat.will_gather_flat)

        return {_patches.NEW_FSDP1: _note_wrapper, _patches.FSDP1_FORWARD: before_wrapper}

    def shard_groups(self) -> list[dist.ProcessGroup]:
        wrappers = flat.flat_wrappers_with_shards(self.model)
        return list(dict.fromkeys(one.process_group for one in wrappers))

    def will_gather(self) -> bool:
        return not all(map(flat.is_summoned, flat.flat_wrappers_with_shards(self.model)))

    def must_start_in_forward(self) -> bool:
        return self.will_gather() and flat.replica_group(self.model) is None

    def will_reduce(self, outputs: tuple[Any, ...]) -> bool:
        # Inside a backward pass, FSDP is using the weights that a setup would free.
        if _torch_private.is_in_backward() or not flat.reduces_gradients(self.model):
            return False
        return base.may_reach(outputs, flat.flat_parameters(self.model))

    @contextlib.contextmanager
    def before_backward(self) -> Iterator[None]:
        with super().before_backward(), flat.showing_originals(self.model):
            yield

    def refuse_unsupported(self) -> None:
        flat.refuse_unsupported(self.model)
        super().refuse_unsupported()

    def trained_elements(self) -> int:
        return flat.trainable_flat_elements(self.model)

    def _whole(self, parameter: Any) -> int:
        """Returns the number of a flat parameter's elements on all shards together."""
        shards: int = self.model.world_size if _is_split(self.model) else 1
        return shards * flat.shard_elements(parameter)

    def _thawed_parameters(self) -> list[Any]:
        """Returns the flat parameters that get gradients."""
        return list(filter(flat.is_thawed, flat.flat_parameters(self.model)))

    def _has_replicas(self) -> bool:
        """Returns whether several ranks hold the same part of any wrapper."""
        wrappers = self.model.fsdp_modules(self.model)
        return any(flat.replica_group(one) or not _is_split(one) for one in wrappers)

    def weights(self) -> WeightSizes | None:
        if not _is_split(model := self.model):
            return None
        shards, dtype = flat.flat_parameters(model), model.mixed_precision.param_dtype
        elements = sum(map(self._whole, shards))
        calls = [self._whole(one) * (dtype or one.dtype).itemsize for one in shards]
        fraction = self.trained_elements() / max(1, elements)
        found = WeightSizes.of([Part.of(model.process_group, calls)], elements, fraction)
        gathers = 1 if "GRAD_OP" in model.sharding_strategy.name else 2
        return found._replace(gathers=gathers, has_replicas=self._has_replicas())

    def _reduced_tensors(self) -> list[tuple[int, torch.dtype]]:
        precision, found = self.model.mixed_precision, []
        for one in self._thawed_parameters():
            counts = flat.trainable_sizes(one) if flat.has_originals(one) else [self._whole(one)]
            dtype = precision.reduce_dtype or precision.param_dtype or one.dtype
            found += [(count, dtype) for count in counts]
        return found

    def _trained_shapes(self) -> list[Sequence[int]]:
        return [shape for one in self._thawed_parameters() for shape in flat.shapes_in(one)]

    def _completed(self, found: GradientSizes, counts: list[int], element: float) -> GradientSizes:
        wrappers = self.model.fsdp_modules(self.model)
        shards = [sum(p.numel() for p in one.params if p.requires_grad) for one in wrappers]
        inner = [size * one.world_size for size, one in zip(shards, wrappers)][1:]
        # Replicas exchange a copy of each shard.
        largest = 2 * max(shards) if self._has_replicas() else max(inner, default=0)
        return base.with_window(found, element * largest)._replace(
            trained_fraction=found.elements / max(1, sum(self._gradient_calls(found))),
            is_scattered=_is_split(self.model) and len(self.groups()) == 1,
        )

    def _reductions(self, is_split: bool) -> Collectives:
        replicas: Any = flat.replica_group(self.model)
        return [*super()._reductions(is_split), (replicas, False)]

    def _gradient_calls(self, found: GradientSizes) -> list[int]:
        return list(map(self._whole, self._thawed_parameters()))


KIND = Fsdp1Kind
