"""Wraps the private names of DistributedDataParallel. Each function has a test."""

from __future__ import annotations

import gc
import re
import sys
from typing import Any

import torch
from torch import Tensor


def uses_python_reducer(model: Any) -> bool:
    """Returns whether DDP reduces without buckets, as it does for compiled autograd."""
    return bool(model._use_python_reducer)


def delayed_parameters(model: Any) -> list[torch.Tensor]:
    """Returns DDP's delay_all_reduce_named_params, which bypass its communication hook."""
    return list(model._delay_all_reduce_params)


def first_bucket_count(model: Any) -> int:
    """Returns how many gradient buckets a DDP model has before it rebuilds them.

    Do not call it inside a communication hook, where it deadlocks.
    """
    return len(model._get_ddp_logging_data()["bucket_sizes"].split(","))


def has_rebuilt_buckets(model: Any) -> bool:
    """Returns whether DDP has rebuilt its buckets in the order of the backward pass."""
    return bool(model._has_rebuilt_buckets)


def is_under_join(model: Any) -> bool:
    """Returns whether a DDP model has entered join(). This stays true after that context ends."""
    return bool(model._join_config.enable)


def may_run_out_of_inputs(model: Any) -> bool:
    """Returns whether a DDP model is inside a join() in which some ranks make fewer steps.

    DDP notes only that some join() has ended. So begin_join() must see each later one.
    """
    config = model._join_config
    has_ended = hasattr(model, "_authoritative_rank")
    return bool(config.enable and not config.throw_on_early_termination and not has_ended)


def begin_join(model: Any, join: Any = None) -> None:
    """Makes a DDP model forget that an earlier join() has ended, if the context `join` has it.

    Without `join`, any such context that exists counts, since it may have been entered already.
    """
    if hasattr(model, "_authoritative_rank"):
        kind = sys.modules["torch.distributed.algorithms.join"].Join
        joins = [join] if join else [one for one in gc.get_objects() if type(one) is kind]
        if any(model in one._joinables for one in joins):
            del model._authoritative_rank


def divides_by_active_ranks(model: Any) -> bool:
    """Returns whether a DDP model has entered join(divide_by_initial_world_size=False).

    A communication hook must then divide by the number of ranks that still have inputs. The result
    is False if the model is not the first joinable of its Join.
    """
    config = model._join_config
    return bool(
        config.enable and config.is_first_joinable and not model._divide_by_initial_world_size
    )


def unreduced_parameters(model: Any) -> list[int]:
    """Returns the parameters whose gradients DDP still awaits from the last backward pass.

    They are given as indices in DDP's reducer. The list is empty if DDP awaits nothing.
    """
    try:
        model.reducer._check_reducer_finalized()
    except RuntimeError as error:
        found = re.search(r"did not receive grad for rank \d+:((?: \d+)+)", str(error))
        return [int(index) for index in found[1].split()] if found else []
    return []


def communication_hooks(model: Any) -> list[Any]:
    """Returns the communication hooks that are registered with a DDP model."""
    return [hook for hook, _ in getattr(model, "_comm_hooks", ())]


def list_as_communication_hook(model: Any, hook: Any) -> None:
    """Makes a DDP model list `hook` in place of the one that was registered last."""
    model._comm_hooks[-1] = hook, model._comm_hooks[-1][1]


def name_of_communication_hook(model: Any) -> str:
    """Returns the name of DDP's communication hook, also of one in C++, or "" if it has none."""
    for hook in communication_hooks(model):
        return str(getattr(hook, "__name__", type(hook).__name__))
    return str(model._get_ddp_logging_data().get("comm_hook", ""))


def may_copy_early(model: Any) -> bool:
    """Returns whether a DDP model lets Tersum send a gradient before its bucket is full.

    The result is False once the model has entered join(), and with options such as
    find_unused_parameters and static_graph.
    """
    options = ("find_unused_parameters", "static_graph", "skip_all_reduce_unused_params")
    options += ("batched_grad_copy", "require_manual_backward_finalization")  # type: ignore[assignment]
    return not (any(getattr(model, name, False) for name in options) or is_under_join(model))


def layout_under_ddp(parameter: Tensor) -> Any:
    """Returns the mesh and placements that a parameter had before DDP made it a plain tensor.

    Returns None if it was no DTensor.
    """
    return getattr(parameter, "_st_info", None)
