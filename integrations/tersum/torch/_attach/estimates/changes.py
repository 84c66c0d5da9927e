"""Estimates how much a step changes a model's weights, which decides what delta sends."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from .... import _torch_private
from ..._gradients.tap import all_parameters
from ..._trial import Change

_OF_RATE = 0.4  # Adam moves a weight by about this fraction of its learning rate.
_OF_DEVIATION = 0.53  # the geometric mean of the magnitudes of standard normal values
_SAMPLE = 1 << 14  # About so many of a rank's weights are read.


class Sample(NamedTuple):
    """What one rank knows of the trained weights. The counts are scaled to all its weights."""

    update: float = 0  # about how far a step moves a weight; 0: unknown
    zeros: float = 0
    others: float = 0
    logarithms: float = 0  # the sum of those of the others' magnitudes, to the base 2


def _update(optimizers: Sequence[Any], elements: int) -> float:
    """Returns Sample.update for so many trained elements. SGD is taken to get a norm of 1."""
    update = 0.0
    for group in (one for its in optimizers for one in getattr(its, "param_groups", ())):
        rate = float(group.get("initial_lr") or group.get("lr") or 0)  # A warm-up begins at 0.
        update = max(update, rate * (_OF_RATE if "eps" in group else max(1, elements) ** -0.5))
    return update


def _is_readable(shard: torch.Tensor) -> bool:
    """Returns whether a tensor has plain numbers in memory. FSDP may have freed its storage."""
    is_plain = type(shard) is torch.Tensor and shard.is_floating_point() and not shard.is_meta
    return is_plain and shard.is_contiguous() and 0 < shard.nbytes <= shard.untyped_storage().size()


def sample_of(model: Any, optimizers: Sequence[Any], elements: int) -> Sample:
    """Reads the learning rate, and some of this rank's part of the `elements` trained weights."""
    with torch.no_grad(), _torch_private.outside_of_transforms():
        trained = [getattr(p, "ds_tensor", p) for p in all_parameters(model) if p.requires_grad]
        shards = [(one.to_local() if hasattr(one, "to_local") else one).detach() for one in trained]
        shards = list(filter(_is_readable, shards))
        stride = sum(one.numel() for one in shards) // _SAMPLE | 1
        parts = [one.view(-1)[::stride].cpu().float() for one in shards]
        values = torch.cat(parts).abs() if parts else torch.empty(0, device="cpu")
        others = values[(values > 0) & values.isfinite()]
        counts = len(values) - len(others), len(others), float(others.log2().sum())
    return Sample(_update(optimizers, elements), *(stride * one for one in counts))


def change_of(samples: Sequence[Sample]) -> Change:
    """Joins the ranks' samples. It rounds, so that similar models share their trial."""
    update = max(one.update for one in samples)
    zeros, others, logarithms = map(sum, list(zip(*samples))[1:])
    if not (0 < update < math.inf and others):
        return Change()
    exponent = math.log2(update * _OF_DEVIATION) - logarithms / others
    return Change(2 ** min(0, round(4 * exponent) / 4), round(20 * zeros / (zeros + others)) / 20)
