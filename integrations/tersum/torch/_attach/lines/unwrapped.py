"""Tells a distributed job in its first steps if it has no model that Tersum can compress."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
import traceback

import torch.distributed as dist

from .... import _communicator, _torch_private
from ...._output import Log
from ... import _marks
from ..._errors import InvalidError
from ..._wrappers import parameters_of
from .. import optimizer_state, policy, records

# The warning is due from the third backward pass on. One pass earlier, each rank notes in the store
# that it has no wrapped model, since others may have one.
_DUE, _MOST_PASSES = 3, 1000
_KEY = "tersum/unwrapped/{}"


@dataclasses.dataclass
class _Count:
    """Counts the backward passes without a wrapped model, and those that collectives precede."""

    is_running: bool = False
    passes: int = 0
    with_collectives: int = 0
    collectives: int | None = None  # that this rank had started by the last pass


_count = _Count()


def watch() -> None:
    """Arranges a warning on rank 0 if all ranks train together before stop() is called."""
    options = policy.launched.options
    _count.is_running = bool(options.problem) or policy.launched.chooses or not options.is_dense
    _count.passes, _count.with_collectives = 0, 0


def stop() -> None:
    """Stops watching, because the launcher has found a wrapped model."""
    was_running, _count.is_running = _count.is_running, False
    if was_running and (store := _marks.store_of_launcher()) is not None:
        with contextlib.suppress(RuntimeError):  # The store may have gone with its rank.
            store.delete_key(_KEY.format(dist.get_rank()))


def _remedy() -> str:
    """Returns a sentence on what the program does, and on what Tersum would need.

    It is "" if the ranks have not communicated, since they may only be preparing to train.
    """
    callers = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None)}
    if "deepspeed.runtime.engine" in callers:
        return "Call DeepSpeed's engine for the forward pass, not the module that it wraps"
    parameters = (one for its in optimizer_state.living() for one in parameters_of(its))
    if any(hasattr(one, "full_tensor") for one in parameters):
        return "Its parameters are DTensors that fully_shard() does not manage"
    if "transformers.trainer" in callers:
        return "If evaluate() comes before train(), the Trainer skips DDP: use eval_on_start=True"
    if _count.with_collectives < _DUE - 1:
        return ""
    if any(one.is_replicated for one in records.every):
        return "Call DistributedDataParallel for the forward pass, not the module that it wraps"
    if any(name.partition(".")[0] == "megatron" for name in list(sys.modules)):
        return (
            "Megatron's DistributedDataParallel is not PyTorch's, and Tersum does not compress it"
        )
    return "If the program averages gradients itself, let DistributedDataParallel do that"


def note_backward() -> None:
    """Counts a backward pass, and warns if that is due. It raises if a variable is invalid."""
    if not _count.is_running or not dist.is_initialized() or dist.get_world_size() == 1:
        return
    options, spec = policy.launched.options, policy.launched.spec
    if options.problem:
        raise InvalidError(options.problem)
    if _torch_private.is_in_backward():
        return
    before, _count.collectives = _count.collectives, _torch_private.count_collectives()
    if _count.passes > 0 and (before is None or before != _count.collectives):
        _count.with_collectives += 1
    _count.passes += 1
    if _count.passes > _MOST_PASSES or _communicator._open:  # The program uses Tersum by itself.
        stop()
        return
    store, keys = _marks.store_of_launcher(), map(_KEY.format, range(dist.get_world_size()))
    with contextlib.suppress(RuntimeError):
        if store is not None and _count.passes == _DUE - 1:
            store.set(_KEY.format(dist.get_rank()), "")
        if _count.passes < _DUE or dist.get_rank() != 0 or not (remedy := _remedy()):
            return
        if store is None or store.check(list(keys)):
            _count.is_running = False
            Log().warning(
                "tersum: this job is not compressed, despite %s: its first steps did not "
                "train a model through DDP, FSDP or a DeepSpeed engine. %s",
                f"{policy.AUTO}={spec}" if spec else options,
                remedy,
            )
