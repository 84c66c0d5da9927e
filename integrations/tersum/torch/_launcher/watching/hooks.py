"""Handles the communication hooks and the collectives that a program gives to DDP and FSDP."""

from __future__ import annotations

import functools
import sys
from typing import Any

import torch.distributed as dist

from .... import _torch_private
from ..._attach import groups_of, is_first_rank
from ..._attach.others import name_of
from ..._gradients import tap
from ..._wrappers import is_sharded
from .. import models, settings
from ..lines import ending, report
from ..models import Status, record_of
from ..settings import Mode
from . import boundary

_PACKAGE = "torch.distributed.algorithms.ddp_comm_hooks"
_AVERAGES = {"default_hooks": ["allreduce_hook", "fp16_compress_hook", "bf16_compress_hook"]}
# These may send less than Tersum would, and the trial cannot time them.
_COMPRESSORS = {
    "powerSGD_hook": ["powerSGD_hook", "batched_powerSGD_hook"],
    "quantization_hooks": ["quantization_pertensor_hook", "quantization_perchannel_hook"],
}
_LATE_HOOK = "the program has now registered a communication hook of its own"
_LATE_COLLECTIVE = "the program has now replaced a collective of fully_shard()"


def _is_among(hook: Any, table: dict[str, list[str]]) -> bool:
    """Returns whether `hook` is one of these functions of PyTorch itself, and no wrapper of one."""
    return any(
        hook is getattr(sys.modules.get(f"{_PACKAGE}.{module}"), name, None)
        for module, names in table.items()
        for name in names
    )


def _is_superseded(model: Any, state: Any, hook: Any) -> bool:
    """Returns whether the hook only averages over the model's ranks, as Tersum would instead."""
    options, mode, *_ = settings.current
    is_known = _is_among(hook, _AVERAGES)
    if mode is not Mode.AUTO:
        is_known = is_known or _is_among(hook, _COMPRESSORS)
    if options.is_dense or not is_known:
        return False
    group = getattr(state, "process_group", state) or dist.group.WORLD
    if not {group, model.process_group} <= set(_torch_private.all_groups()):
        return False
    return dist.get_process_group_ranks(group) == dist.get_process_group_ranks(model.process_group)


def give_way(model: Any, /, *_: Any, **__: Any) -> bool:
    """Leaves a model alone after all for the program's hook, if TERSUM_AUTO alone has taken it."""
    if record_of(model).status is not Status.TAKEN or settings.current.mode is not Mode.AUTO:
        return False
    boundary.cross()
    models.leave_alone(model, _LATE_HOOK, is_first_rank(groups_of(model)))
    return True


def before_own_collective(module: Any, /, *_: Any, **__: Any) -> None:
    """Gives way if the program replaces a collective that Tersum runs for a sharded module.

    If a variable has asked for Tersum, it keeps the model's other collectives, and warns.
    """
    for model in filter(is_sharded, list(models.records)):
        if not (models.is_handled(model) and module in set(model.modules())):
            continue
        boundary.cross()
        record, is_first = record_of(model), is_first_rank(groups_of(model))
        if settings.current.mode is Mode.AUTO:
            models.leave_alone(model, _LATE_COLLECTIVE, is_first)
        elif not record.has_own_collective:
            record.has_own_collective = True
            ending.note_left_out(model, "the collectives that the program has replaced")
            if is_first:
                words = f"{name_of(model)} now bypasses Tersum in a collective of the program's own"
                report.say(f"Warning: {words}")


def register(original: Any, model: Any, /, state: Any, hook: Any) -> None:
    """Stands in for DDP's register_comm_hook(), which is `original`.

    DDP gets each hook until Tersum has one there itself. A takeover replaces a superseded one.
    """
    is_superseded = _is_superseded(model, state, hook)
    if is_superseded and tap.communicate in _torch_private.communication_hooks(model):
        models.warn_of_replaced(model, hook)
        tap.tap_of(model).otherwise = functools.partial(hook, state)
    elif is_superseded and not record_of(model).is_decided:
        tap.register_replaceable(original, model, state, hook)
    elif tap.switch_of(model) is None and give_way(model):
        tap.tap_of(model).otherwise = functools.partial(hook, state)
    else:
        original(model, state, hook)
