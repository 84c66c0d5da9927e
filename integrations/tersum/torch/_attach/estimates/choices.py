"""Chooses the compressor, delta and local accumulation for TERSUM_AUTO, from the trial's times.

Nothing here communicates, so ranks that pass the same facts get the same choice.
"""

from __future__ import annotations

import itertools
import math
import shlex
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ..._gradients import local
from ..._gradients.rules import Choice
from ..._link import LEAST_GAIN
from ..._trial import CHANGED, GATHER, REDUCE, UNCHANGED
from ..._weights import DELTA, is_delta
from ..._weights import VARIABLE as WEIGHTS
from ..sizes import GradientSizes, Part, WeightSizes

NONE = "none"
BACKEND = "backend"  # stands in place of a compressor if the job's backend keeps the gradients
VARIABLES = ("TERSUM_COMPRESSOR", WEIGHTS, local.VARIABLE)

CLEAR_GAIN = 1.25  # Nothing lossy is chosen unless it is faster by this factor.

# The trial has no framework in it. Tersum's hooks take about so many seconds for each tensor and
# backward pass, and a lossless choice must be faster by this factor: `automatic.py choices`.
_HOOK_SECONDS, _TAKEOVER_GAIN = 1e-4, 1.1
_SUM_RATE = 12e9  # the bytes of a pinned share that a GPU adds to in a second
_RELAY_STALLS = 1.25  # Links idle between the two hops of a sum. This is fitted to measured times.


class Choices(NamedTuple):
    """The values of the three variables that TERSUM_AUTO sets. An empty one is still open."""

    compressor: str = ""
    weights: str = ""
    accumulation: str = ""

    def as_variables(self, has_shards: bool) -> str:
        """Returns the assignments for a shell. Only a sharded model has all three."""
        pairs = zip(VARIABLES, self if has_shards else self[:1])
        return " ".join(f"{name}={shlex.quote(value)}" for name, value in pairs)


PLAIN = Choices(NONE, NONE, NONE)
ONLY_WEIGHTS = Choices(BACKEND, DELTA, NONE)


class Facts(NamedTuple):
    """What the choice for a model depends on."""

    hosts: int  # those of the process group that the trial uses
    ranks: int
    gradients: GradientSizes
    weights: WeightSizes | None  # None unless the model's shards lie on several hosts
    passes: int  # so many backward passes of a step would cross the link
    ranks_on_host: int
    owns_step: bool = True  # Otherwise a program could tell local accumulation by its .grad.
    fewest_ranks_on_host: int = 0  # 0: all hosts have the same number
    shards: int = 1  # That group reduces one of so many shards of the gradients.
    gpu_room: float = math.inf  # the bytes that Tersum may take
    host_room: float = math.inf
    seconds: Mapping[str, float] = {}  # of the trial, for each byte
    bits: Mapping[str, float] = {}  # of the trial, for each element
    is_integrated: bool = False  # A GPU shares the memory of its host.
    copied: float | None = None  # After the setup, delta has a copy of this part of the weights.

    @property
    def can_gain(self) -> bool:
        """Whether there is a link to relieve. Between the CPUs of one host there is none."""
        return self.hosts > 1 or (self.gradients.on_gpus and self.ranks > 1)

    def _placed(self, parts: Sequence[Part]) -> list[Part]:
        """Returns the parts with their hosts. Where no Survey has named them, they are spread."""
        found = []
        for part in parts:
            hosts = min(self.hosts, part.ranks)
            each = min(self.fewest_ranks_on_host or part.ranks, part.ranks // hosts)
            others = (each,) * (hosts - 1)
            spread = *others, part.ranks - sum(others)
            found.append(part._replace(on_hosts=part.on_hosts or spread))
        return found

    @property
    def gradient_parts(self) -> list[Part]:
        """The gradients that Tersum would reduce, by process group."""
        own = self.gradients
        size, elements = own.size // self.shards, own.elements // self.shards
        whole = Part(self.ranks, size, 0, elements, own.is_scattered)
        # If replicas are the first to cross hosts, the backend keeps the sums of the shards.
        ours = [one for one in own.parts if self.shards == 1 or not one.is_scattered]
        return self._placed([one for one in ours or [whole] if one.size and own.size])

    @property
    def weight_parts(self) -> list[Part]:
        """The weights whose shards lie on several hosts, by process group."""
        if self.weights is None:
            return []
        parts = self._placed(self.weights.parts or [Part(self.ranks, self.weights.size)])
        return [one for one in parts if len(one.on_hosts) > 1]

    def on_host(self, parts: Sequence[Part]) -> int:
        """Returns the bytes of these parts for all groups of a host, as with tensor parallelism."""
        return sum(one.size * self.ranks_on_host // max(one.on_hosts) for one in parts)

    def kept_parts(self, value: str) -> list[Part]:
        """Returns what each group keeps on a host for a value of weights= or accumulation=."""
        if value.startswith(DELTA):
            return self.weight_parts
        if self.weights is None or not value.startswith(local.LOCAL):
            return []
        return [  # These are the fp32 sums for the other hosts.
            one._replace(size=4 * one.elements * (len(one.on_hosts) - 1) // len(one.on_hosts))
            for one in self.gradient_parts
        ]


def copied_fraction(facts: Facts, choices: Choices) -> float:
    """Returns the fraction of the weights for whose copy a host has room, beside local sums."""
    if facts.copied is not None:
        return facts.copied
    size = facts.on_host(facts.weight_parts)
    room = facts.host_room - facts.on_host(facts.kept_parts(choices.accumulation))
    return 1 if choices.weights != DELTA or room >= size else max(0, room / size)


def served_fraction(facts: Facts, choices: Choices) -> float:
    """Returns the fraction of the weights that travel as changes. A module fits whole or not."""
    if not is_delta(choices.weights):
        return 0
    if (fraction := copied_fraction(facts, choices)) == 1 or facts.copied is not None:
        return fraction
    parts = [(one.size, one.call or one.size) for one in facts.weight_parts if one.size]
    return sum(fraction * size // call * call for size, call in parts) / sum(n for n, _ in parts)


def _weight_seconds(facts: Facts, choices: Choices) -> float:
    """Returns the time of a step's all-gathers. Whole weights take the backend's time."""
    if (weights := facts.weights) is None:
        return 0
    gathered = (facts.passes * weights.gathers * weights.size) or weights.trained
    seconds = facts.seconds
    if not (served := served_fraction(facts, choices)):
        return gathered * seconds[GATHER]
    changes = weights.trained * seconds[CHANGED] + (gathered - weights.trained) * seconds[UNCHANGED]
    return served * changes + (1 - served) * gathered * seconds[GATHER]


def _imbalance(facts: Facts, spec: str) -> float:
    """Returns how many times longer gradients take than in the trial, where all links are busy.

    The owners' links carry a payload from each other host. With a stateless quantiser the others
    send one sum instead, and only the owner's outgoing link is idle.
    """
    hosts, owners = facts.hosts, facts.gradients.owners_in_flight
    is_cast = spec.partition("+")[0].strip() in (NONE, "bf16", "fp16")
    if hosts > 1 and owners < 1 and not (is_cast or Choice(spec, ";").can_keep_state):
        return min(1 / owners, hosts, _RELAY_STALLS * hosts / (hosts - 1))
    return min(1 / owners, hosts)


def _gradient_seconds(facts: Facts, choices: Choices) -> float:
    """Returns the time in which Tersum, or else the backend, reduces a step's gradients."""
    gradients, seconds = facts.gradients, facts.seconds
    if not (size := sum(one.size for one in facts.gradient_parts)):
        return 0
    if choices.compressor == BACKEND:
        return facts.passes * size * gradients.hook_factor * seconds[REDUCE]
    small = gradients.small_elements / gradients.elements
    each = small * seconds[NONE] + (1 - small) * seconds[choices.compressor]
    exchange = size * gradients.trained_fraction * each * _imbalance(facts, choices.compressor)
    hooks = facts.passes * gradients.tensors * _HOOK_SECONDS
    if choices.accumulation == NONE:
        return facts.passes * exchange + hooks
    kept = sum(one.size / max(one.on_hosts) for one in facts.kept_parts(local.LOCAL))
    return exchange + hooks + ((facts.passes - 1) * kept / _SUM_RATE if gradients.on_gpus else 0)


def plain_seconds(facts: Facts) -> float:
    """Returns the time of all that a step sends without Tersum, if none of it overlaps."""
    return _gradient_seconds(facts, ONLY_WEIGHTS) + _weight_seconds(facts, PLAIN)


def step_seconds(facts: Facts, choices: Choices) -> float:
    """Returns the same with Tersum and these choices."""
    return _gradient_seconds(facts, choices) + _weight_seconds(facts, choices)


def is_tried(facts: Facts, choices: Choices) -> bool:
    """Returns whether the trial has timed all that step_seconds() needs for these choices."""
    has_gradients = not facts.gradients.size or choices.compressor in (BACKEND, *facts.seconds)
    has_weights = facts.weights is None or not is_delta(choices.weights) or CHANGED in facts.seconds
    return bool(facts.seconds) and has_gradients and has_weights


def saves_bytes(facts: Facts, spec: str) -> bool:
    """Returns whether a compressor sends fewer bytes than the job does, or has not been tried."""
    gradients = facts.gradients
    if spec == NONE or spec not in facts.bits:
        return True
    small = gradients.small_elements / max(1, gradients.elements)
    sent = small + (1 - small) * facts.bits[spec] / facts.bits[NONE]
    return LEAST_GAIN * sent < gradients.hook_factor


def offers(facts: Facts, spec: str, fixed: Choices) -> list[Choices]:
    """Returns the choices that may pay, whatever the link. The first adds nothing to `fixed`.

    spec: The only compressor that may be chosen, beside none.
    fixed: The values that are not to be chosen.
    """
    most = Choices(spec if saves_bytes(facts, spec) else NONE, NONE, NONE)
    if facts.weights is not None:
        most = most._replace(weights=DELTA)
        is_possible = not (facts.weights.has_replicas or facts.gradients.forbids_local)
        if facts.owns_step and facts.passes > 1 and is_possible:
            most = most._replace(accumulation=local.LOCAL)
    if not facts.can_gain:
        most = PLAIN
    values = [[given] if given else dict.fromkeys([NONE, one]) for given, one in zip(fixed, most)]
    found = [Choices(*one) for one in itertools.product(*values)]
    if found[0] == PLAIN and most.weights == DELTA and facts.gradients.size and not fixed.weights:
        found.insert(1, ONLY_WEIGHTS)
    return found


def best_of(facts: Facts, possible: list[Choices]) -> Choices:
    """Returns the choices with the shortest step. All but delta must gain to be chosen."""
    if len(possible) == 1:
        return possible[0]

    def cost(choices: Choices) -> float:
        """Returns the step's time, with a surcharge for each thing that is turned on."""
        if choices == PLAIN:
            return plain_seconds(facts)
        lossless = LEAST_GAIN ** sum(one != NONE for one in choices[1:])
        lossy = CLEAR_GAIN if choices.compressor not in (NONE, BACKEND) else 1
        return step_seconds(facts, choices) * max(_TAKEOVER_GAIN, lossless * lossy)

    # With the gradients Tersum also counts all bytes, and can tell what local accumulation saves.
    both = ONLY_WEIGHTS._replace(compressor=NONE)
    if both in possible and cost(both) < CLEAR_GAIN * cost(ONLY_WEIGHTS):
        possible = [one for one in possible if one != ONLY_WEIGHTS]
    best = min(possible, key=cost)
    # Nobody knows how many weights a step will change, so a doubt favours delta.
    if best != PLAIN and (with_delta := best._replace(weights=DELTA)) in possible:
        if step_seconds(facts, with_delta) < LEAST_GAIN * step_seconds(facts, best):
            return with_delta
    return best


def advice_on_accumulation(facts: Facts, chosen: Choices) -> str:
    """Returns when an FSDP model may have local accumulation, or "" if that would not pay."""
    if facts.weights is None or facts.weights.has_replicas or facts.passes == 1:
        return ""
    with_sums = chosen._replace(accumulation=local.LOCAL)
    if step_seconds(facts, with_sums) >= step_seconds(facts, chosen):  # as with BACKEND
        return ""
    return (
        f"{local.VARIABLE}={local.LOCAL} would send gradients once per step instead of "
        f"{facts.passes} times. Set it only if the program neither reads nor changes .grad "
        "between micro-batches"
    )
