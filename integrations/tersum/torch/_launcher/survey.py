"""Gathers the facts of a model from all its ranks, and tries its exchange on their hardware."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from .. import _trial
from .._attach import groups_of, support
from .._counters import _own_host
from .._link import members_of
from .._votes import Voters
from .._weights import DELTA, DELTA_ON_GPU
from .._wrappers import is_deepspeed
from . import sizes
from .choices import BACKEND, NONE, Facts


def voting_groups(model: Any) -> list[dist.ProcessGroup]:
    """Returns the process groups whose ranks must treat a trained model alike."""
    return [*groups_of(model), *support.tensor_parallel_groups(model)]


class Survey:
    """Knows the ranks of a model and their hosts. Its `facts` are the same on all of them."""

    def __init__(self, voters: Voters, model: Any, own: sizes.Sizes, room: float = math.inf):
        """Gathers the facts by votes. The largest sizes and the least room count.

        room: The bytes that Tersum may take of this rank's GPU.
        """
        self._voters, self._device = voters, own.gpu or torch.device("cpu")
        self._host_of: dict[int, str] = dict(voters.gather([dist.get_rank(), _own_host()]))
        self.ranks = frozenset(self._host_of)
        self.result: _trial.Result | None = None
        self.ranks_here = list(self._host_of.values()).count(_own_host())
        shared = None
        if own.weights is not None and any(len(self._hosts(g)) > 1 for g in own.weights.groups):
            shared = own.weights._replace(groups=[])
        spans = [len(self._hosts(group)) for group, _ in own.collectives]
        ranks = voters.gather([own.gradients, shared, own.passes, room, spans])
        gradients, weights, passes, rooms, spans_by_rank = zip(*ranks)
        # The trial takes the first collective that crosses hosts, or else the last.
        spans = [max(one) for one in zip(*spans_by_rank)]
        index = next((at for at, hosts in enumerate(spans) if hosts > 1), len(spans) - 1)
        self._group: dist.ProcessGroup | None
        self._group, self._is_scattered = own.collectives[index] if spans else (None, False)
        has_weights = all(weights) and self._is_scattered and spans[index] > 1
        on_hosts = list(map(len, members_of(list(self._host_of.values()))))
        self.facts = Facts(
            spans[index] if spans else 1,
            self._group.size() if self._group else 1,
            sizes.GradientSizes(*max(gradients)),
            sizes.WeightSizes(*max(weights)) if has_weights else None,
            min(passes),
            max(on_hosts),
            is_deepspeed=is_deepspeed(model),
            fewest_ranks_on_host=min(on_hosts),
            shards=own.collectives[0][0].size() if index > 0 else 1,
            gpu_room=max(0, min(rooms)),
        )

    def _hosts(self, group: dist.ProcessGroup) -> set[str | None]:
        """Returns the hosts of a group's ranks."""
        return {self._host_of.get(rank) for rank in dist.get_process_group_ranks(group)}

    @property
    def hosts(self) -> int:
        """The number of hosts that have ranks of the model."""
        return len(set(self._host_of.values()))

    @property
    def link_rate(self) -> float:
        """The bytes per second of this host's link, which several groups may have shared."""
        if self.result is None or self._group is None:
            return math.inf
        hosts = [self._host_of.get(one) for one in dist.get_process_group_ranks(self._group)]
        return self.result.link * max(1, self.ranks_here // max(1, hosts.count(_own_host())))

    def try_out(self, specs: Sequence[str], with_delta: bool) -> None:
        """Runs the trial, and adds its times to `facts`. It is collective, and may raise Objection.

        It does nothing where Tersum cannot gain.
        """
        gradients, weights = self.facts.gradients, self.facts.weights
        if self._group is None or not self.facts.can_gain:
            return
        shape = _trial.Shape(
            getattr(torch, gradients.dtype),
            gradients.size // self.facts.shards,
            tuple(one for one in dict.fromkeys(specs) if one not in ("", NONE, BACKEND)),
            self._is_scattered,
            gradients.is_all_reduced or not self._is_scattered,
        )
        if weights is not None:
            deltas = (DELTA, DELTA_ON_GPU) if gradients.on_gpus else (DELTA,)
            shape = shape._replace(
                weight_dtype=torch.float32 if weights.element > 2 else torch.bfloat16,
                weight_bytes=weights.size,
                deltas=deltas if with_delta else (),
            )
        self.result = _trial.run(self._voters, self._group, shape, self._device)
        self.facts = self.facts._replace(seconds=self.result.seconds)
