"""Describes what a model sends in a step. The class of its framework works that out."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist


class Part(NamedTuple):
    """The gradients or the weights that one of a rank's process groups carries."""

    ranks: int
    size: int  # bytes
    call: int = 0  # the bytes of its usual call; 0: one call has them all
    elements: int = 0  # of gradients
    is_scattered: bool = True
    group: Any = None  # A Survey replaces it by the next field.
    on_hosts: tuple[int, ...] = ()  # the number of its ranks on each of its hosts

    @classmethod
    def of(cls, group: Any, calls: list[int], elements: int = 0, is_scattered: bool = True) -> Part:
        """Returns the part of a group whose calls have these bytes. Half lie in larger calls."""
        calls, size = sorted(calls), sum(calls)
        below = zip(calls, itertools.accumulate(calls))
        usual = next((one for one, so_far in below if 2 * so_far >= size), 0)
        return cls(group.size(), size, usual, elements, is_scattered, group)


class GradientSizes(NamedTuple):
    """The size of a whole model's gradients, and how they are reduced."""

    elements: int
    size: int  # bytes
    is_scattered: bool  # each rank gets only its shard of the sum
    on_gpus: bool
    owners_in_flight: float = 1  # the fraction of the ranks that own the gradients in flight
    is_all_reduced: bool = False  # the framework alone would all-reduce them, though scattered
    dtype: str = "bfloat16"  # that of most compressed bytes, or float32 if there are none
    hook_factor: float = 1  # the framework alone sends so many times their bytes
    # `elements` times the fraction of the bytes that their dtype or small size leaves uncompressed
    small_elements: int = 0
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
    longest_row: int = 0  # elements; no slice of `lean` is smaller than a tile of rows
    dtypes: Sequence[str] = ()  # all dtypes in which they are sent


class WeightSizes(NamedTuple):
    """The size of a sharded model's weights, and how they are all-gathered."""

    size: int  # the bytes of all weights that are gathered
    trained: int  # those of them that can change
    element: int  # the bytes of one weight
    gathers: int  # at most, in each pass; with 0, the trained weights are gathered once in a step
    parts: Sequence[Part]
    has_replicas: bool

    @classmethod
    def of(cls, parts: list[Part], elements: int, trained: float) -> WeightSizes:
        """Returns the sizes for two all-gathers in a pass. `trained` is a fraction."""
        size = sum(part.size for part in parts)
        element = round(size / max(1, elements))
        return cls(size, int(trained * size), element, 2, parts, False)


class Sizes(NamedTuple):
    """All that a decision must know of a model."""

    gradients: GradientSizes
    weights: WeightSizes | None
    passes: int  # so many backward passes of a step are known to exchange their gradients
    gpu: torch.device | None
    collectives: list[tuple[dist.ProcessGroup, bool]]  # True for that of the shards


def elements_of(parameter: Any) -> int:
    """Returns the number of a parameter's elements, counting those of ZeRO 3 in full."""
    return int(getattr(parameter, "ds_numel", parameter.numel()))
