"""Defines the communication hook that DDP gets. Pickled models refer to it by this name."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor

from .forward import Hook


def communicate(state: Hook, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Returns state(bucket). This is the communication hook that is registered with DDP.

    `state` wraps the model's Tap, which starts to average the bucket and returns DDP's future.
    """
    future: torch.futures.Future[Tensor] = state(bucket)
    return future


communicate.__annotations__ = {}  # DDP compares annotations with classes, but these are strings
