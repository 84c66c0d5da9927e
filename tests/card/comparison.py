"""Compares what a program has recorded with Tersum with what it has recorded without."""

import dataclasses
import re
from typing import NamedTuple

import numpy

# The largest differences that pass. All programs compute in 16 bits, and some losses are bf16.
BOUNDS = {
    "lossless": {"weights": 0.03, "scale": 0.06, "loss": 0.01, "norm": 0.03},
    "lean": {"weights": 0.25, "scale": 0.06, "loss": 0.02, "norm": 0.15},
}


@dataclasses.dataclass
class Stage:
    """Holds what one rank has seen in one stage of a program."""

    name: str = ""
    start: numpy.ndarray = None  # the rank's part of the weights before training
    end: numpy.ndarray = None
    losses: list = dataclasses.field(default_factory=list)
    norms: list = dataclasses.field(default_factory=list)  # of the gradients
    facts: list = dataclasses.field(default_factory=list)  # Tersum must change none of these.
    waits: set = dataclasses.field(default_factory=set)  # for the GPU: a file and a line of code


class Verdict(NamedTuple):
    """Says how a run differs from the plain one. It passes if it has no faults."""

    worst: dict  # the largest difference of any stage, for each key of the bounds
    faults: list


def _relative_difference(ours, plain):
    """Returns the largest relative difference between two lists of numbers."""
    if len(ours) != len(plain):
        return numpy.inf
    return numpy.abs(numpy.divide(ours, plain) - 1).max(initial=0)


def _differences(ours, plain):
    """Returns a figure for each key of the bounds, given one stage of all ranks of both runs.

    `weights` is the distance from the plain run's weights, relative to how far those have moved.
    `scale` is the part of it along that movement, which a wrong average shows and noise does not.
    """
    error = numpy.concatenate([a.end - b.end for a, b in zip(ours, plain)], dtype=float)
    movement = numpy.concatenate([one.end - one.start for one in plain], dtype=float)
    return {
        "weights": numpy.linalg.norm(error) / numpy.linalg.norm(movement),
        "scale": abs(error @ movement) / (movement @ movement),
        "loss": numpy.max([_relative_difference(a.losses, b.losses) for a, b in zip(ours, plain)]),
        "norm": numpy.max([_relative_difference(a.norms, b.norms) for a, b in zip(ours, plain)]),
    }


def _are_replicas(ranks):
    """Returns whether all ranks have ended a stage with bitwise identical weights."""
    return all(numpy.array_equal(one.end, ranks[0].end) for one in ranks)


def compare(ours, plain, bounds):
    """Returns the Verdict on a run. Each run is a list of stages, with a Stage for each rank."""
    if not plain or [ranks[0].name for ranks in ours] != [ranks[0].name for ranks in plain]:
        return Verdict({}, ["it has not recorded the stages of the plain run"])
    worst, faults = dict.fromkeys(bounds, 0.0), []
    for our_ranks, plain_ranks in zip(ours, plain):
        name, pairs = plain_ranks[0].name, list(zip(our_ranks, plain_ranks))
        if not all(numpy.array_equal(a.start, b.start) for a, b in pairs):
            faults.append(f"{name}: it began with other weights")
            continue
        for key, value in _differences(our_ranks, plain_ranks).items():
            worst[key] = numpy.maximum(worst[key], value)
            if not value <= bounds[key]:  # NaN fails too.
                faults.append(f"{name}: {key} off by {value:.2g}, where {bounds[key]} may pass")
        if _are_replicas(plain_ranks) and not _are_replicas(our_ranks):
            faults.append(f"{name}: the replicas differ")
        faults += [
            f"{name}: {a.facts} in place of {b.facts}" for a, b in pairs if a.facts != b.facts
        ]
        added = {wait for a, b in pairs for wait in a.waits - b.waits}
        for file, code in sorted(added):
            faults.append(f"{name}: a new wait for the GPU in {file}: {code}")
    return Verdict(worst, faults)


def takeover_faults(log, models, compressor):
    """Returns the faults of a run in whose log Tersum does not take over all `models` models.

    compressor: The spec that each of them must get, or None for a lossless run.
    """
    log = log.replace("\ntersum:     ", " ")  # Tersum breaks its long lines.
    faults = re.findall(r"tersum: (leaves .*)", log)
    how = f"with {compressor}" if compressor else "without a compressor"
    taken = len(re.findall(rf"tersum: takes over .* {how}", log))
    if taken < models:
        faults.append(f"Tersum has taken over {taken} of {models} models {how}")
    return faults
