"""Gathers the facts of a model from all its ranks, and tries its exchange on their hardware."""

from __future__ import annotations

import collections
import ctypes
import math
from collections.abc import Sequence
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from ...._communicator import _DELTA_PLACES
from ...._library import get
from ... import _groups, _trial
from ..._counters import _own_host
from ..._errors import translated
from ..._link import members_of
from ..._votes import Voters
from ..._weights import is_delta
from .. import optimizer_state, policy
from ..estimates import memory
from ..estimates.choices import BACKEND, NONE, Choices, Facts
from ..estimates.plans import Findings
from ..kinds import kind_of
from ..sizes import GradientSizes, Part, Sizes, WeightSizes

_Sizes = TypeVar("_Sizes", GradientSizes, WeightSizes)

_OF_OPTIMIZER = 12  # the bytes that an optimizer may make for each parameter in its first step
_OF_LATER_OPTIMIZER = 16  # One that does not exist yet may copy the parameters, too.
_ON_HOST = _DELTA_PLACES["host"]


def host_room(models: Sequence[Any], backends: list[_groups.Backend], to_train: float = 0) -> float:
    """Returns the bytes that each host may keep for delta and local accumulation. Collective.

    That is half of what will be free once the optimizers on the CPU have made their state, or
    what TERSUM_DELTA_BYTES says.

    models: All wrapped models of this process.
    to_train: For so many elements, this rank may get an optimizer that does not exist yet.
    """
    hidden = [one for model in models for one in kind_of(model).hidden_parameters()]
    own = _OF_OPTIMIZER * optimizer_state.stateless_elements_on_cpu(models[0], hidden)
    own = 0 if policy.limits().delta_bytes else max(own, int(_OF_LATER_OPTIMIZER * to_train))
    host, rooms = _own_host(), []
    to_come = [size for name, size in _groups.gather(backends, [host, own]) if name == host]
    for backend in backends:  # The library counts only a group's own ranks of each host.
        part = _groups.all_gather_json(backend, host).count(host) / len(to_come)
        # Each host's needs come out of its own room, before the library takes the least.
        arguments = ctypes.c_uint64, _ON_HOST, int(part * sum(to_come))
        with translated():
            rooms.append(get("share_room", backend.communicator.handle, *arguments) / part)
    return float(min(_groups.gather(backends, min(rooms))))


def _largest(kind: type[_Sizes], ranks: Sequence[Sequence[Any]]) -> _Sizes:
    """Returns the largest of the ranks' sizes, which have come as JSON, with the largest share."""
    every = [kind(*one) for one in ranks]
    for at, one in enumerate(every):
        parts = tuple(Part(*part[:-1], tuple(part[-1])) for part in one.parts)
        every[at] = one._replace(parts=parts)
    shares = max((one.parts for one in every), key=_share_of)
    return max(one._replace(parts=()) for one in every)._replace(parts=shares)


def _share_of(parts: Sequence[Part]) -> float:
    """Returns about how many bytes of these parts fall to one rank."""
    return sum(one.size / min(one.on_hosts) for one in parts if len(one.on_hosts) > 1)


def _usual_call(parts: Sequence[Part]) -> int:
    """Returns the bytes of the usual call of the largest part."""
    return max(((one.size, one.call) for one in parts), default=(0, 0))[1]


class Survey:
    """Knows the ranks of a model and their hosts. Its `facts` are the same on all of them."""

    def __init__(self, voters: Voters, model: Any, own: Sizes, room: float = math.inf):
        """Gathers the facts by votes. The largest sizes and the least room count.

        room: The bytes that Tersum may take of this rank's GPU.
        """
        self._voters, self._device = voters, own.gpu or torch.device("cpu")
        self._host_of: dict[int, str] = dict(voters.gather([dist.get_rank(), _own_host()]))
        self.ranks = frozenset(self._host_of)
        self.result: _trial.Result | None = None
        self.ranks_here = list(self._host_of.values()).count(_own_host())
        shared = self._with_hosts(own.weights) if own.weights is not None else None
        if shared is not None and all(len(one.on_hosts) == 1 for one in shared.parts):
            shared = None
        spans = [len(self._hosts(group)) for group, _ in own.collectives]
        of_gpu = room, memory.is_integrated(own.gpu)
        of_step = self._with_hosts(own.gradients), shared, own.passes
        ranks = voters.gather([*of_step, spans, *of_gpu])
        gradients, weights, passes, spans_by_rank, rooms, integrated = zip(*ranks)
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
            _largest(GradientSizes, gradients),
            _largest(WeightSizes, weights) if has_weights else None,
            min(passes),
            max(on_hosts),
            owns_step=kind_of(model).owns_step,
            fewest_ranks_on_host=min(on_hosts),
            shards=own.collectives[0][0].size() if index > 0 else 1,
            gpu_room=max(0, min(rooms)),
            # The job's own tensors are still to come out of that pool, and their size is unknown.
            host_room=0 if any(integrated) else math.inf,
            is_integrated=any(integrated),
        )

    def _hosts(self, group: dist.ProcessGroup) -> collections.Counter[str | None]:
        """Returns how many ranks of a group each of its hosts has."""
        return collections.Counter(map(self._host_of.get, dist.get_process_group_ranks(group)))

    def _with_hosts(self, own: _Sizes) -> _Sizes:
        """Returns the sizes with the hosts of each part in place of its group."""
        parts = [
            one._replace(group=None, on_hosts=tuple(self._hosts(one.group).values()))
            for one in own.parts
        ]
        return own._replace(parts=parts)

    @property
    def link_rate(self) -> float:
        """The bytes per second of this host's link, which several groups may have shared."""
        if self.result is None or self._group is None:
            return math.inf
        members = max(1, self._hosts(self._group)[_own_host()])
        return self.result.link * max(1, self.ranks_here // members)

    def findings(self) -> Findings:
        """Returns what is known so far."""
        hosts = len(set(self._host_of.values()))
        return Findings(self.facts, self.result, hosts, self.link_rate, self.ranks, self.ranks_here)

    def try_out(self, facts: Facts, wanted: Sequence[Choices], fixed: Choices) -> None:
        """Runs the trial, and adds its times to `self.facts`. Collective.

        It may raise Objection. It does nothing where Tersum cannot gain.

        facts: The survey's facts, with the room that the model may take.
        wanted: The choices to time. The trial takes the sizes of the last, which has most.
        fixed: The values that the user has set.
        """
        gradients, weights = facts.gradients, facts.weights
        if self._group is None or not facts.can_gain:
            return
        placed = [memory.with_shares_on_gpu(facts, one, fixed) for one in reversed(wanted)]
        delta = next((one.weights for one in placed if is_delta(one.weights)), NONE)
        budget, most_bytes = memory.for_trial(facts, placed[0], delta)
        specs = dict.fromkeys(one.compressor for one in wanted)
        shape = _trial.Shape(
            getattr(torch, gradients.dtype),
            sum(one.size for one in facts.gradient_parts),
            tuple(one for one in specs if one not in ("", NONE, BACKEND)),
            self._is_scattered,
            gradients.is_all_reduced or not self._is_scattered,
            most_bytes=most_bytes,
            gradient_call=_usual_call(facts.gradient_parts),
            budget=budget,
        )
        if weights is not None:
            shape = shape._replace(
                weight_dtype=torch.float32 if weights.element > 2 else torch.bfloat16,
                weight_bytes=weights.size,
                deltas=() if delta == NONE else (delta,),
                weight_call=_usual_call(facts.weight_parts),
            )
        self.result = _trial.run(self._voters, self._group, shape, self._device)
        self.facts = self.facts._replace(seconds=self.result.seconds, bits=self.result.bits)
