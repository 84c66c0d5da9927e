"""Chooses the compressor, delta and local accumulation for TERSUM_AUTO, from estimated times.

Nothing here communicates, so ranks that pass the same facts get the same choice.
"""

from __future__ import annotations

import itertools
import math
import shlex
from typing import NamedTuple

from .._gradients import local
from .._link import LEAST_GAIN, Link
from .._weights import DELTA, is_delta
from .._weights import VARIABLE as WEIGHTS
from .link_times import FAST_RDMA, ring_seconds, tersum_seconds
from .sizes import GradientSizes, WeightSizes

NONE = "none"
VARIABLES = ("TERSUM_COMPRESSOR", WEIGHTS, local.VARIABLE)

# The fraction of the trained weights' bytes that delta is assumed to send, by a weight's bytes.
_CHANGED = {2: 0.3, 4: 0.8}
# The bytes of weights that one rank compares and rebuilds in a second, and those of trained weights
# whose changes it encodes: in a job on CPUs, and in one on GPUs, whose CPUs are free for that.
_CPU_RATES, _GPU_RATES = (1e9, 2e9), (25e9, 10e9)
_SUM_RATE = 12e9  # the bytes of pinned sums to which one GPU adds in a second
_GLOO_RATE = 0.2e9  # the most bytes that an all-gather of Gloo sends in a second


class Choices(NamedTuple):
    """The values of the three variables that TERSUM_AUTO sets. An empty one is still open."""

    compressor: str = ""
    weights: str = ""
    accumulation: str = ""

    @property
    def is_plain(self) -> bool:
        """Whether all three are "none"."""
        return set(self) == {NONE}

    def as_variables(self, is_sharded: bool) -> str:
        """Returns the assignments for a shell. Only a sharded model has all three."""
        pairs = zip(VARIABLES, self if is_sharded else self[:1])
        return " ".join(f"{name}={shlex.quote(value)}" for name, value in pairs)


class Facts(NamedTuple):
    """What the choice for a model on several hosts depends on."""

    link: Link
    rdma: float  # the bytes per second that the program's own backend can send over RDMA
    gradients: GradientSizes
    weights: WeightSizes | None  # None unless the model's shards lie on several hosts
    passes: int  # so many backward passes of a step would cross the link
    ranks_on_host: int


def _weight_seconds(facts: Facts, spec: str) -> float:
    """Returns the time of a step's all-gathers, with delta or else with the framework's ring."""
    link, weights = facts.link, facts.weights
    if weights is None:
        return 0
    gathered = max(1, weights.gathers * facts.passes) * weights.size
    if not is_delta(spec):
        rate = max(link.bytes_per_second, facts.rdma)
        rate = rate if facts.gradients.on_gpus else min(rate, _GLOO_RATE)
        return (link.ranks - 1) / link.ranks * gathered / rate
    changes = _CHANGED.get(weights.element, 1) * weights.trained * (link.hosts - 1) / link.hosts
    comparing, coding = _GPU_RATES if facts.gradients.on_gpus else _CPU_RATES
    working = (gathered / comparing + weights.trained / coding) / facts.ranks_on_host
    return max(changes / link.bytes_per_second, working)


def step_seconds(facts: Facts, choices: Choices) -> float:
    """Returns the estimated time of all that a step sends, if none of it overlaps."""
    if choices.is_plain:
        exchange = ring_seconds(facts.link, facts.gradients, facts.rdma)
    else:
        exchange = tersum_seconds(facts.link, facts.gradients, choices.compressor)
    passes = facts.passes if choices.accumulation == NONE else 1
    if math.isnan(exchange):  # Where nothing is known of a compressor, it is trusted to pay.
        exchange = ring_seconds(facts.link, facts.gradients, 0) / 10
    if facts.gradients.on_gpus:  # The other passes move their fp32 sums to pinned memory.
        kept = 4 * facts.gradients.elements * (facts.link.hosts - 1) / facts.link.hosts
        exchange += (facts.passes - passes) * kept / _SUM_RATE / facts.ranks_on_host
    return passes * exchange + _weight_seconds(facts, choices.weights)


def delta_pays_if_frozen(facts: Facts) -> bool:
    """Returns whether delta would speed up the all-gathers of a model that is not trained."""
    frozen = facts._replace(weights=WeightSizes(1, 0, 2, 1, [], False))
    return _weight_seconds(frozen, NONE) > LEAST_GAIN * _weight_seconds(frozen, DELTA)


def best(facts: Facts, spec: str, fixed: Choices) -> Choices:
    """Returns the choices with the shortest step. Each must gain 5 % over doing without it.

    spec: The only compressor that may be chosen, beside none.
    fixed: The values that are not to be chosen.
    """
    is_hopeless = facts.rdma >= FAST_RDMA
    can_accumulate = facts.passes > 1 and facts.weights and not facts.weights.has_replicas
    offers = spec, DELTA if facts.weights else NONE, local.LOCAL if can_accumulate else NONE
    values = [
        [given] if given else dict.fromkeys([NONE, NONE if is_hopeless else offer])
        for given, offer in zip(fixed, offers)
    ]

    def cost(choices: Choices) -> float:
        """Returns the step's time, with a surcharge for each thing that is turned on."""
        return float(step_seconds(facts, choices) * LEAST_GAIN ** sum(x != NONE for x in choices))

    return min((Choices(*one) for one in itertools.product(*values)), key=cost)
