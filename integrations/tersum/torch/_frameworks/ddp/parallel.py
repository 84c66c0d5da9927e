"""Keeps the replicated parameters of a tensor-parallel DDP model identical."""

from __future__ import annotations

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ..._counters import Hosts
from ..._gradients.parallel import Outside, dimensions_of
from ..._gradients.rules import Choice, Rule, rules_of, with_rules
from .model import hidden_parameters
from .private import layout_under_ddp


def outside_of(model: DistributedDataParallel) -> Outside:
    """Returns the mesh dimensions that lie outside a DDP model's process group."""
    group, mesh = model.process_group, getattr(model, "device_mesh", None)
    dimensions = dimensions_of(map(layout_under_ddp, hidden_parameters(model)))
    ranks = dist.get_process_group_ranks(group) if dimensions or mesh is not None else []
    return Outside(ranks, group.size(), mesh, dimensions, by_root_alone=True)


def keeping_replicas_equal(
    model: DistributedDataParallel, outside: Outside, hosts: Hosts, choice: Choice
) -> Choice:
    """Returns `choice`, adjusted to keep tensor-parallel replicas identical. Collective.

    Compression would differ between the data-parallel groups if parameter shapes do. So would
    residuals after an overflow in only one group, which discards its step. In both cases rules are
    prepended that leave the replicated parameters uncompressed. If no parameter is replicated, it
    does nothing. Raises ValueError as Outside.require_same_arithmetic() does.
    """
    named = hidden_parameters(model)
    replicated = [
        name for p, name in named.items() if outside.replicated_along(layout_under_ddp(p))
    ]
    if not replicated:
        return choice
    outside.require_same_arithmetic([model.process_group], hosts, choice)
    is_stateless = not choice.can_keep_state
    if outside.agree_on([list(parameter.shape) for parameter in named]) and is_stateless:
        return choice
    return with_rules(choice, [*(Rule(name, "none") for name in replicated), *rules_of(choice)])
