"""Tells a distributed job in its first steps if it has no model that Tersum can compress."""

from __future__ import annotations

import collections

import torch.distributed as dist

from ... import _communicator, _patches
from .._attach import log

_STEPS, _PASSES = 2, 3  # The warning comes in this step, or without an optimizer in this pass.

_undo: list[_patches.Undo] = []


def stop() -> None:
    """Stops watching, because the launcher has found a wrapped model."""
    while _undo:
        _undo.pop()()


def watch(setting: str, problem: str) -> None:
    """Arranges a warning on rank 0 if the job trains before stop() is called.

    setting: Says what the user has asked for.
    problem: If it is not empty, the first step raises it as a ValueError instead.
    """
    counts: collections.Counter[int] = collections.Counter()
    is_over = False

    def count(key: int, limit: int) -> None:
        """Counts a step of the optimizer with the id `key`, or a backward pass."""
        nonlocal is_over
        if is_over or not _undo or not dist.is_initialized() or dist.get_world_size() == 1:
            return
        if problem:
            raise ValueError(problem)
        counts[key] += 1
        is_over = counts[key] >= limit
        # With an open communicator, the program uses Tersum by itself.
        if is_over and dist.get_rank() == 0 and not _communicator._open:
            log.warning(
                "tersum: this job is not compressed, in spite of %s: no model in DDP, FSDP or "
                "DeepSpeed has exchanged gradients in its first steps. If the program averages "
                "them itself, let DistributedDataParallel do that",
                setting,
            )

    passes = _patches.BACKWARD.add(lambda *_, **__: count(0, _PASSES))
    _undo.append(passes)
    _undo.append(_patches.NEW_OPTIMIZER.add(lambda *_: passes()))
    _undo.append(_patches.BEFORE_STEP.add(lambda optimizer, *_: count(id(optimizer), _STEPS)))
