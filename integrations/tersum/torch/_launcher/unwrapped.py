"""Tells a distributed job in its first steps if it has no model that Tersum can compress."""

from __future__ import annotations

import collections
import contextlib
import sys
import traceback

import torch.distributed as dist

from ... import _communicator, _patches
from .. import _marks
from .._attach import log
from .._wrappers import parameters_of
from . import optimizer_state, settings

# The warning is due from this step on, or without an optimizer from this pass on. One step earlier,
# each rank notes in the store that it has no wrapped model, since others may have one.
_STEPS, _PASSES, _MOST_TRIES = 2, 3, 100
_KEY = "tersum/unwrapped/{}"

_undo: list[_patches.Undo] = []


def stop() -> None:
    """Stops watching, because the launcher has found a wrapped model."""
    if _undo and (store := _marks.store_of_launcher()) is not None:
        with contextlib.suppress(RuntimeError):  # The store may have gone with its rank.
            store.delete_key(_KEY.format(dist.get_rank()))
    while _undo:
        _undo.pop()()


def _remedy() -> str:
    """Returns a sentence on what the program probably does, and what Tersum would need."""
    if any(name.partition(".")[0] == "megatron" for name in list(sys.modules)):
        return (
            "Megatron's DistributedDataParallel is not PyTorch's, and Tersum does not compress it"
        )
    parameters = (one for its in optimizer_state.optimizers for one in parameters_of(its))
    if any(hasattr(one, "full_tensor") for one in parameters):
        return "Tersum does not compress tensor parallelism, but only data parallelism beside it"
    callers = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None)}
    if "deepspeed.runtime.engine" in callers:
        return "Call DeepSpeed's engine for the forward pass, and not the module inside it"
    if "transformers.trainer" in callers:
        return "The Trainer skips DDP after an evaluate() before train(): use eval_on_start=True"
    return "If the program averages gradients itself, let DistributedDataParallel do that"


def watch() -> None:
    """Arranges a warning on rank 0 if all ranks train before stop() is called.

    If a variable is invalid, the first step raises that as a ValueError instead.
    """
    options, spec, *_ = settings.current
    counts: collections.Counter[int] = collections.Counter()
    is_over = False

    def count(key: int, limit: int) -> None:
        """Counts a step of the optimizer with the id `key`, or a backward pass."""
        nonlocal is_over
        if is_over or not _undo or not dist.is_initialized() or dist.get_world_size() == 1:
            return
        if options.problem:
            raise ValueError(options.problem)
        counts[key] += 1
        store, keys = _marks.store_of_launcher(), map(_KEY.format, range(dist.get_world_size()))
        # With an open communicator, the program uses Tersum by itself.
        is_over = counts[key] > _MOST_TRIES or bool(_communicator._open)
        with contextlib.suppress(RuntimeError):
            if store is not None and counts[key] == limit - 1:
                store.set(_KEY.format(dist.get_rank()), "")
            if is_over or counts[key] < limit or dist.get_rank() != 0:
                return
            if is_over := store is None or store.check(list(keys)):
                log.warning(
                    "tersum: this job is not compressed, in spite of %s: its first steps have "
                    "trained no model through DDP, FSDP or a DeepSpeed engine. %s",
                    f"{settings.AUTO}={spec}" if spec else options,
                    _remedy(),
                )

    passes = _patches.BACKWARD.add(lambda *_, **__: count(0, _PASSES))
    _undo.append(passes)
    _undo.append(_patches.NEW_OPTIMIZER.add(lambda *_: passes()))
    _undo.append(_patches.BEFORE_STEP.add(lambda optimizer, *_: count(id(optimizer), _STEPS)))
