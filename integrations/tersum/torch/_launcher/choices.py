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
from .link_times import FAST_RDMA, duration, ring_seconds, tersum_seconds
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

    def as_variables(self, is_sharded: bool) -> str:
        """Returns the assignments for a shell. Only a sharded model has all three."""
        pairs = zip(VARIABLES, self if is_sharded else self[:1])
        return " ".join(f"{name}={shlex.quote(value)}" for name, value in pairs)


PLAIN = Choices(NONE, NONE, NONE)


class Facts(NamedTuple):
    """What the choice for a model depends on."""

    link: Link  # Until it is measured, only its hosts and ranks count.
    rdma: float  # the bytes per second that the program's own backend can send over RDMA
    gradients: GradientSizes
    weights: WeightSizes | None  # None unless the model's shards lie on several hosts
    passes: int  # so many backward passes of a step would cross the link
    ranks_on_host: int
    is_deepspeed: bool = True  # Under FSDP a program could tell local accumulation by its .grad.
    fast_way: str = ""  # joins the ranks of a single host, and beats compression
    fewest_ranks_on_host: int = 1
    gpu_room: float = math.inf  # the bytes that Tersum may take
    host_room: float = math.inf


def _gathered_bytes(facts: Facts) -> int:
    """Returns the bytes of the weights that a step all-gathers."""
    return max(1, facts.weights.gathers * facts.passes) * facts.weights.size if facts.weights else 0


def pcie_seconds(facts: Facts, value: str) -> float:
    """Returns how long a GPU reads or writes its pinned share in a step, for DELTA or LOCAL."""
    if value == DELTA:
        return _gathered_bytes(facts) / _GPU_RATES[0] / facts.ranks_on_host
    kept = 4 * facts.gradients.elements * (facts.link.hosts - 1) / facts.link.hosts
    return (facts.passes - 1) * kept / _SUM_RATE / facts.ranks_on_host


def _weight_seconds(facts: Facts, spec: str) -> float:
    """Returns the time of a step's all-gathers, with delta or else with the framework's ring."""
    link, weights = facts.link, facts.weights
    if weights is None:
        return 0
    gathered = _gathered_bytes(facts)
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
    if choices == PLAIN:
        exchange = ring_seconds(facts.link, facts.gradients, facts.rdma)
    else:
        exchange = tersum_seconds(facts.link, facts.gradients, choices.compressor)
    passes = facts.passes if choices.accumulation == NONE else 1
    if math.isnan(exchange):  # Where nothing is known of a compressor, it is trusted to pay.
        exchange = ring_seconds(facts.link, facts.gradients, 0) / 10
    if facts.gradients.on_gpus and passes < facts.passes:
        exchange += pcie_seconds(facts, local.LOCAL)
    return passes * exchange + _weight_seconds(facts, choices.weights)


def offers(facts: Facts, spec: str, fixed: Choices) -> list[Choices]:
    """Returns the choices that may pay, whatever the link. The first adds nothing to `fixed`.

    spec: The only compressor that may be chosen, beside none.
    fixed: The values that are not to be chosen.
    """
    most = Choices(spec, NONE, NONE)
    if facts.weights is not None:
        most = most._replace(weights=DELTA)
        if facts.is_deepspeed and facts.passes > 1 and not facts.weights.has_replicas:
            most = most._replace(accumulation=local.LOCAL)
    if facts.fast_way or (facts.link.hosts > 1 and facts.rdma >= FAST_RDMA):
        most = PLAIN
    values = [[given] if given else dict.fromkeys([NONE, one]) for given, one in zip(fixed, most)]
    return [Choices(*one) for one in itertools.product(*values)]


def best_of(facts: Facts, possible: list[Choices]) -> Choices:
    """Returns the choices with the shortest step. Each must gain 5 % over doing without it."""
    if facts.link.hosts == 1:  # Nothing is measured there, and compression is trusted to pay.
        return possible[-1]

    def cost(choices: Choices) -> float:
        """Returns the step's time, with a surcharge for each thing that is turned on."""
        return float(step_seconds(facts, choices) * LEAST_GAIN ** sum(x != NONE for x in choices))

    return min(possible, key=cost)


def best(facts: Facts, spec: str, fixed: Choices) -> Choices:
    """Returns the best of offers(), whatever memory they need."""
    return best_of(facts, offers(facts, spec, fixed))


def advice_on_accumulation(facts: Facts, chosen: Choices) -> str:
    """Returns what local accumulation would save an FSDP model and when, or "" if nothing."""
    if facts.weights is None or facts.weights.has_replicas or facts.passes == 1:
        return ""
    with_sums = chosen._replace(accumulation=local.LOCAL)
    saved = step_seconds(facts, chosen) - step_seconds(facts, with_sums)
    if saved <= 0:
        return ""
    return (
        f"{local.VARIABLE}={local.LOCAL} would send gradients once in a step instead of "
        f"{facts.passes} times, and save about {duration(saved)}. Set it only if the program "
        "neither reads nor changes .grad between micro-batches"
    )
