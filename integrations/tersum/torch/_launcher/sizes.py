"""Works out what a DDP, FSDP or DeepSpeed model sends in a step, without running it."""

from __future__ import annotations

import collections
import itertools
import os
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from ... import _devices, _torch_private
from .._attach import groups_of
from .._compressed import COMPRESSIBLE
from .._deepspeed import (
    bytes_in_flight,
    has_partitions,
    is_stage3,
    loses_micro_batches,
    partitioned_parameters,
    secondary_ranks,
)
from .._gradients.fsdp1 import replica_group
from .._gradients.fusion import _bytes_of_setting
from .._gradients.local import signs
from .._gradients.shards import units_in
from .._gradients.tap import all_parameters, reduced_parameters, switch_of
from .._private_fsdp import Unsharding, trainable_sharded_elements
from .._private_parameters import (
    flat_parameters,
    has_originals,
    is_thawed,
    shard_elements,
    trainable_flat_elements,
    trainable_sizes,
)
from .._wrappers import is_deepspeed, is_fsdp1, is_sharded
from . import changes

_COMPRESS_MIN_BYTES = 4096
_WINDOW_BYTES = 32 << 20  # FSDP has at most so many in flight, beside the newest gradient.


class Part(NamedTuple):
    """The gradients or the weights that one of a rank's process groups carries."""

    ranks: int
    size: int  # bytes
    call: int = 0  # the bytes of its usual call; 0: one call has them all
    elements: int = 0  # of gradients
    is_scattered: bool = True
    group: Any = None  # A Survey replaces it by the next field.
    on_hosts: tuple[int, ...] = ()  # the number of its ranks on each of its hosts


class GradientSizes(NamedTuple):
    """The size of a whole model's gradients, and how they are reduced."""

    elements: int
    size: int  # bytes
    is_scattered: bool  # each rank gets only its shard of the sum
    on_gpus: bool
    owners_in_flight: float = 1  # the fraction of the ranks that own the gradients in flight
    is_all_reduced: bool = False  # the framework alone would all-reduce them, though scattered
    dtype: str = "bfloat16"  # that of most of them, or float32 if that cannot be compressed
    hook_factor: float = 1  # the framework alone sends so many times their bytes
    small_elements: int = 0  # so many stay uncompressed, for their dtype or their small messages
    tensors: int = 0
    held: int = 0  # the bytes in flight beyond the framework's own, if no budget limits them
    held_locally: int = 0  # the same with local accumulation
    slice_bytes: float = 0  # TERSUM_DEVICE_SLICE_BYTES, or 0
    credit_bytes: float = 0  # TERSUM_DEVICE_CREDIT_BYTES, or 0. The hosts may differ in it.
    forbids_local: bool = False  # the framework would be wrong with local accumulation
    without_window: int = 0  # so many of the held bytes are beyond the reach of any budget
    has_rules: bool = False  # TERSUM_COMPRESSOR_RULES is set
    parts: Sequence[Part] = ()
    trained_fraction: float = 1  # FSDP1 also reduces zeros for the frozen parts of a module.


class WeightSizes(NamedTuple):
    """The size of a sharded model's weights, and how they are all-gathered."""

    size: int  # the bytes of all weights that are gathered
    trained: int  # those of them that can change
    element: int  # the bytes of one weight
    gathers: int  # in each micro-batch; with 0, the trained weights are gathered once in a step
    parts: Sequence[Part]
    has_replicas: bool
    held_for_backward: int = 0  # so many bytes are gathered only once in a micro-batch
    persistent: int = 0  # so many are gathered only once in a step
    calls: int = 0  # so many all-gathers have all the weights


class Sizes(NamedTuple):
    """All that a decision must know of a model."""

    gradients: GradientSizes
    weights: WeightSizes | None
    passes: int  # so many backward passes of a step are known to exchange their gradients
    gpu: torch.device | None
    collectives: list[tuple[dist.ProcessGroup, bool]]  # True for that of the shards
    micro_batches: int = 0  # of a step; 0: no framework tells
    sample: changes.Sample = changes.Sample()


def _part(group: Any, calls: list[int], elements: int = 0, is_scattered: bool = True) -> Part:
    """Returns the part of a group whose calls have these bytes. Half of them lie in larger ones."""
    calls, size = sorted(calls), sum(calls)
    halves = (one for one, below in zip(calls, itertools.accumulate(calls)) if 2 * below >= size)
    return Part(group.size(), size, next(halves, 0), elements, is_scattered, group)


def _has_nccl() -> bool:
    """Returns whether the default process group uses NCCL."""
    world = dist.group.WORLD
    return world is not None and "nccl" in " ".join(_torch_private.backend_names(world).values())


def gpu_of(model: Any) -> torch.device | None:
    """Returns the GPU on which this rank computes, or None. Offloaded parameters do not show it."""
    for parameter in all_parameters(model):
        if _devices.is_gpu(parameter.device):
            return parameter.device
    kind = torch.accelerator.current_accelerator(check_available=True) if _has_nccl() else None
    if kind is None or isinstance(model, torch.nn.parallel.DistributedDataParallel):
        return None
    return torch.device(kind.type, torch.accelerator.current_device_index())


def _is_split(fsdp1: Any) -> bool:
    """Returns whether a FullyShardedDataParallel shards its parameters at all."""
    return bool(fsdp1.sharding_strategy.name != "NO_SHARD")


def _reduced_dtype(model: Any) -> torch.dtype | None:
    """Returns the dtype in which the framework reduces gradients, or None for each parameter's own.

    For FSDP2 it is the dtype that most trainable elements are reduced in.
    """
    dtype: torch.dtype | None = None
    if is_deepspeed(model):
        dtype = model.communication_data_type
    elif is_fsdp1(model):
        dtype = model.mixed_precision.reduce_dtype or model.mixed_precision.param_dtype
    else:
        elements: dict[torch.dtype, int] = collections.defaultdict(int)
        for unit in units_in(model):
            elements[unit.reduced_dtype()] += unit.shards * _trained_size(unit)
        dtype = max(elements, key=elements.__getitem__, default=None)
    return dtype


def _zero_window(engine: Any, counts: list[int]) -> int:
    """Returns the elements that ZeRO 2 and 3 have in flight: a bucket, or two gradients."""
    return max(int(engine.zero_reduce_bucket_size()), 2 * max(counts, default=1))


def _owners_in_flight(engine: Any, counts: list[int]) -> float:
    """Returns about which fraction of a DeepSpeed engine's ranks receive gradients at a time.

    All stages but ZeRO 2 send to all ranks at once.

    counts: The number of elements of each trained parameter.
    """
    if engine.zero_optimization_stage() != 2 or not any(counts):
        return 1
    elements = _zero_window(engine, counts)
    if engine.zero_round_robin_gradients():
        return min(1, elements / max(counts) / int(engine.seq_dp_world_size))
    return min(1, elements / sum(counts))


def elements_of(parameter: Any) -> int:
    """Returns the number of a parameter's elements, counting those of ZeRO 3 in full."""
    return int(getattr(parameter, "ds_numel", parameter.numel()))


def trained_elements(model: Any) -> int:
    """Returns how many elements of an FSDP model require gradients. Other wrappers give 0.

    They reduce only those that did so at their creation.
    """
    if is_sharded(model):
        return trainable_sharded_elements(filter(is_sharded, model.modules()))
    return trainable_flat_elements(model) if is_fsdp1(model) else 0


def _trained_size(unit: Any) -> int:
    """Returns the number of trained elements in one shard of a unit of fully_shard()."""
    return sum(unit.sizes[index] for index in unit.trainable())


def _small_elements(model: Any, counts: list[int], element: float) -> int:
    """Returns about how many gradient elements stay uncompressed, because their messages are small.

    counts: The number of elements of each trained parameter.
    element: The bytes of one of them.
    """
    parts = 1
    if is_sharded(model):
        units = units_in(model)
        counts = [unit.shards * _trained_size(unit) for unit in units]
        parts = max((unit.shards for unit in units), default=1)
    elif is_deepspeed(model) and is_stage3(model):
        parts = model.seq_dp_world_size
    is_given = bool(os.environ.get("TERSUM_COMPRESS_MIN_BYTES", "").strip())
    least = _bytes_of_setting("TERSUM_COMPRESS_MIN_BYTES", 0) if is_given else _COMPRESS_MIN_BYTES
    return sum(count for count in counts if count * element < least * parts)


def _held_by_zero(engine: Any, counts: list[int]) -> tuple[int, int]:
    """Returns GradientSizes.held and held_locally for a DeepSpeed engine.

    counts: The number of elements of each trained parameter.
    """
    stage, sent = engine.zero_optimization_stage(), engine.communication_data_type
    own, summed = engine.get_data_types()
    if stage < 2:  # All gradients are in flight at once, but in place if the dtype stays.
        size = 0 if sent == summed else sum(counts) * sent.itemsize
        return size, size
    each = bytes_in_flight(engine)
    # The window has a bucket and one more gradient. Local sums still read the window before it.
    bucket, largest = int(engine.zero_reduce_bucket_size()), max(counts, default=0)
    neighbours = max(map(sum, zip(counts, counts[1:])), default=largest)
    newest = 0 if sent == own else largest * sent.itemsize
    held, locally = (min(one, sum(counts)) for one in (bucket + largest, 2 * bucket + neighbours))
    return int(each * held + newest), int(each * locally + newest)


def _converted_by_zero(engine: Any, counts: list[int]) -> int:
    """Returns the most bytes in which a gradient changes its dtype on its way through a window.

    Under ZeRO 3, a gradient that is larger than the bucket does not count. DeepSpeed alone converts
    it in the same way, and at the same time. Smaller ones have the memory of the freed bucket.

    counts: The number of elements of each trained parameter.
    """
    sent, (own, summed) = engine.communication_data_type, engine.get_data_types()
    each = 0 if sent == own else sent.itemsize
    if not is_stage3(engine):
        return int(each * max(counts, default=0))
    if sent != summed:
        each += summed.itemsize / engine.seq_dp_world_size
    bucket = int(engine.zero_reduce_bucket_size())
    largest = max((count for count in counts if count <= bucket), default=0)
    freed = bucket * sent.itemsize if engine.optimizer.contiguous_gradients else 0
    return int(max(0, each * largest - freed))


def _held_by_fsdp(model: Any, element: float) -> tuple[int, int]:
    """Returns GradientSizes.held and held_locally for FSDP. DDP exchanges in place, and gets 0.

    element: The bytes of one gradient element.
    """
    if is_fsdp1(model):
        modules = model.fsdp_modules(model)
        shards = [sum(p.numel() for p in one.params if p.requires_grad) for one in modules]
        wholes = [size * one.world_size for size, one in zip(shards, modules)]
        if not all(_is_split(one) and not replica_group(one) for one in modules):
            wholes = [0, 2 * max(shards)]  # Replicas exchange a copy of each shard.
        largest, copies = max(wholes[1:], default=0), 0
    else:
        inner = [unit for child in model.children() for unit in units_in(child)]
        largest = max((unit.shards * _trained_size(unit) for unit in inner), default=0)
        copies = sum(_trained_size(unit) for unit in units_in(model) if unit.replicas > 1)
    # A module's gradient stays until the next one is computed. None follows that of the root.
    window = min(4 * element * largest, _WINDOW_BYTES) + element * largest
    return int(window + element * copies), int(2 * window)


def _reduced_parameters(model: Any) -> list[torch.Tensor]:
    """Returns the parameters whose dense gradients the framework hands to Tersum."""
    if isinstance(model, torch.nn.parallel.DistributedDataParallel):
        return [one for one, is_sparse in reduced_parameters(model).items() if not is_sparse]
    trained = [one for one in all_parameters(model) if one.requires_grad]
    if is_deepspeed(model):
        partitioned = set(partitioned_parameters(model))
        return [one for one in trained if one in partitioned or not partitioned]
    return [one for one in trained if hasattr(one, "placements")]


def _reduced_tensors(model: Any) -> list[tuple[int, torch.dtype]]:
    """Returns the elements and the dtype of each whole gradient that Tersum gets."""
    if not is_fsdp1(model):
        return [(elements_of(one), one.dtype) for one in _reduced_parameters(model)]
    shards, found = model.world_size if _is_split(model) else 1, []
    for flat in filter(is_thawed, flat_parameters(model)):
        counts = trainable_sizes(flat) if has_originals(flat) else [shards * shard_elements(flat)]
        found += [(count, flat.dtype) for count in counts]
    return found


def _gradient_parts(
    model: Any, found: GradientSizes, collectives: list[tuple[dist.ProcessGroup, bool]]
) -> list[Part]:
    """Returns the gradients of each of this rank's groups. Replicas reduce only their shards."""
    if not (units := units_in(model)):
        calls, parts = [found.elements], []
        if is_fsdp1(model):
            shards = model.world_size if _is_split(model) else 1
            calls = [shards * shard_elements(p) for p in flat_parameters(model) if is_thawed(p)]
        element = found.size / max(1, found.elements)
        for group, is_scattered in collectives:
            parts.append(_part(group, [int(element * n) for n in calls], sum(calls), is_scattered))
            calls = [one // group.size() for one in calls]
        return parts
    by_group = collections.defaultdict(list)
    for unit in filter(_trained_size, units):
        count, element = _trained_size(unit), unit.reduced_dtype().itemsize
        if unit.shards > 1:
            by_group[unit.shard_group, True].append((unit.shards * count, element))
        if unit.replicas > 1:
            by_group[unit.replica_group, False].append((count, element))
    return [
        _part(group, [n * element for n, element in its], sum(n for n, _ in its), is_scattered)
        for (group, is_scattered), its in by_group.items()
    ]


def gradients_of(model: Any, groups: int) -> GradientSizes:
    """Returns the size of the whole, unsharded model's gradients, and how they are reduced.

    groups: The number of process groups that reduce them in turn, such as 2 for hybrid sharding.
    """
    trained = _reduced_tensors(model)
    has_16_bits = (switch := switch_of(model)) is not None and "16" in switch.hook.__name__
    counts, dtype = [count for count, _ in trained], _reduced_dtype(model)
    size = sum(count * (dtype or own).itemsize for count, own in trained)
    element = size / max(1, sum(counts))
    on_gpus = gpu_of(model) is not None
    small = _small_elements(model, counts, element) if element <= 4 else sum(counts)
    usual = dtype or max(trained, key=lambda one: one[0], default=(0, None))[1]
    held = _held_by_zero(model, counts) if is_deepspeed(model) else _held_by_fsdp(model, element)
    found = GradientSizes(sum(counts), size, False, on_gpus, small_elements=small)._replace(
        dtype=str(usual if usual in COMPRESSIBLE else torch.float32).removeprefix("torch."),
        hook_factor=2 / element if has_16_bits and element > 2 else 1,
        tensors=len(trained),
        held=held[0],
        held_locally=held[1],
        slice_bytes=_bytes_of_setting("TERSUM_DEVICE_SLICE_BYTES", 0),
        credit_bytes=_bytes_of_setting("TERSUM_DEVICE_CREDIT_BYTES", 0),
        has_rules=bool(os.environ.get("TERSUM_COMPRESSOR_RULES", "").strip("; ")),
    )
    if is_deepspeed(model):
        stage, owners = model.zero_optimization_stage(), _owners_in_flight(model, counts)
        found = found._replace(is_scattered=stage > 0, is_all_reduced=stage < 3)
        if is_stage3(model) or has_partitions(model):
            found = found._replace(without_window=_converted_by_zero(model, counts))
        else:
            found = found._replace(without_window=found.held)
        return found._replace(owners_in_flight=owners, forbids_local=loses_micro_batches(model))
    if is_fsdp1(model):
        shards = model.world_size if _is_split(model) else 1
        whole = shards * sum(map(shard_elements, filter(is_thawed, flat_parameters(model))))
        found = found._replace(trained_fraction=found.elements / max(1, whole))
        return found._replace(is_scattered=_is_split(model) and groups == 1)
    placements = [p.placements[0] for p in _reduced_parameters(model) if hasattr(p, "placements")]
    is_replicated = not placements or any(one.is_replicate() for one in placements)
    return found._replace(is_scattered=not is_replicated)


def _kept_by_zero(engine: Any, calls: list[int]) -> tuple[int, int]:
    """Returns WeightSizes.held_for_backward and persistent for ZeRO 3.

    It holds a parameter if the backward pass needs it again within the reuse distance.

    calls: The bytes of each parameter.
    """
    distance = getattr(engine, "zero_max_reuse_distance", int)()
    held = persistent = 0
    for size, parameter in reversed(list(zip(calls, all_parameters(engine)))):
        if getattr(parameter, "ds_persist", False):
            persistent += size
        elif distance > 0:
            held += size
        distance -= 2 * elements_of(parameter)
    return held, persistent


def weights_of(model: Any) -> WeightSizes | None:
    """Returns how a model all-gathers its weights, or None if it does not."""
    parameters = all_parameters(model)
    elements = sum(map(elements_of, parameters))
    fraction = sum(elements_of(one) for one in parameters if one.requires_grad) / max(1, elements)
    gathers, has_replicas, held, persistent = 2, False, 0, 0
    if is_deepspeed(model) and model.zero_optimization_stage() > 0:
        calls = [elements_of(one) * one.dtype.itemsize for one in parameters]
        if not is_stage3(model):
            calls = [size for size, one in zip(calls, parameters) if one.requires_grad]
            elements, calls, fraction, gathers = int(fraction * elements), [sum(calls)], 1, 0
        elif 0 < secondary_ranks(model) < model.seq_dp_world_size:  # That copy is in a host.
            gathers = 0
        else:
            held, persistent = _kept_by_zero(model, calls)
        parts = [_part(model.seq_data_parallel_group, calls)]
    elif is_fsdp1(model) and _is_split(model):
        shards, dtype = flat_parameters(model), model.mixed_precision.param_dtype
        elements = model.world_size * sum(map(shard_elements, shards))
        calls = [model.world_size * shard_elements(p) * (dtype or p.dtype).itemsize for p in shards]
        parts = [_part(model.process_group, calls)]
        fraction = trainable_flat_elements(model) / max(1, elements)
        held = calls[0] if model.params else 0  # the root's
        gathers = 1 if "GRAD_OP" in model.sharding_strategy.name else 2
        if gathers == 1 and signs.undeferred_passes(model) == 1:  # It keeps them under no_sync().
            held, persistent = 0, sum(calls)
        modules = model.fsdp_modules(model)
        has_replicas = any(replica_group(one) or not _is_split(one) for one in modules)
    elif units := [unit for unit in units_in(model) if unit.shards > 1]:
        elements = sum(unit.shards * sum(unit.sizes) for unit in units)
        calls = [unit.gathered_bytes() for unit in units]
        parts = [
            _part(group, [unit.gathered_bytes() for unit in units if unit.shard_group is group])
            for group in dict.fromkeys(unit.shard_group for unit in units)
        ]
        has_replicas = any(unit.replicas > 1 for unit in units)
        inner = {unit.identity for child in model.children() for unit in units_in(child)}
        staying = [
            u for u in units if u.identity not in inner or Unsharding(u).stays_after_forward()
        ]
        held = sum(unit.gathered_bytes() for unit in staying)
    else:
        return None
    size = sum(part.size for part in parts)
    element = round(size / max(1, elements))
    found = WeightSizes(size, int(fraction * size), element, gathers, parts, has_replicas)
    return found._replace(held_for_backward=held, persistent=persistent, calls=len(calls))


def _collectives(model: Any, is_split: bool) -> list[tuple[dist.ProcessGroup, bool]]:
    """Returns the groups that reduce the gradients in turn, and whether each scatters its sum."""
    found: list[tuple[Any, bool]] = [(groups_of(model)[0], is_split)]
    if units := units_in(model):
        unit = max(units, key=lambda one: one.shards * one.replicas)
        found = [(unit.shard_group, True), (unit.replica_group, False)]
    elif is_fsdp1(model):
        found.append((replica_group(model), False))
    return [one for one in found if one[0] is not None and one[0].size() > 1]


def of(model: Any, is_trained: bool) -> Sizes:
    """Returns the sizes of a model. Unless it `is_trained`, it only gathers unchanging weights."""
    weights, gpu = weights_of(model), gpu_of(model)
    collectives = _collectives(model, weights is not None)
    if not is_trained:
        frozen = weights._replace(trained=0, gathers=1, persistent=0) if weights else None
        return Sizes(GradientSizes(0, 0, True, gpu is not None), frozen, 1, gpu, collectives)
    if is_deepspeed(model):
        micro_batches = int(model.gradient_accumulation_steps())
        passes = micro_batches if model.zero_optimization_stage() >= 2 else 1
    else:
        micro_batches, passes = signs.micro_batches(model), signs.undeferred_passes(model)
    gradients = gradients_of(model, len(groups_of(model)))
    gradients = gradients._replace(parts=_gradient_parts(model, gradients, collectives))
    sample = changes.sample_of(model, gradients.elements) if weights else changes.Sample()
    return Sizes(gradients, weights, passes, gpu, collectives, micro_batches, sample)
