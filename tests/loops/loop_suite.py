"""The task and the verdict of the suite that runs the same loops through every front end.

It imports no framework. torch_loops.py, jax_loops.py and keras_loops.py each write the loops once,
and have a thin adapter for each front end. The control of a case is the same loop with exact
all-reduces. The ranks judge many cases in one job, since a framework starts slowly.
"""

import contextlib
import ctypes
import functools
import json
import logging
import subprocess
import traceback
from typing import NamedTuple

import numpy as np
from tersum._library import call
from tersum._paths import program

EXACT, LEAN, SMALL, TOPK = SPECS = "none", "preset:lean", "preset:small", "topk:ratio=0.1+ef"
LOOPS = "plain", "accumulation", "clipping", "loss_scale", "gan", "by_hand", "sam", "maml"
WIDTH, STEPS, LAST_STEPS = 48, 30, 5
LEARNING_RATE, MOMENTUM, MAX_NORM, SAM_RADIUS, INNER_RATE = 0.2, 0.5, 0.1, 2.0, 1.0
# The loss scale doubles after so many steps. Eight overflows on rank 1 halve it before step 10.
FIRST_SCALE, GROWTH_INTERVAL, OVERFLOWS = 2.0**12, 7, {10: 8, 17: 1}

# How far a run may end from its control, as a share of how far the control has moved.
_MOST_DISTANCE = {EXACT: 1e-4, LEAN: 0.05, SMALL: 0.01, TOPK: 0.1}
_MOST_DISTANCE_IF_DISTORTED = {SMALL: 0.08, TOPK: 0.35}
_MOST_DISTANCE_WITHOUT_STATE = 0.05  # The step that reveals a doubt may be inexact.
_LINE = "goes on without error feedback"


def first_weights(seed):
    """Returns the kernel and the bias of a hidden layer, and the kernel of the last."""
    random = np.random.default_rng(seed)
    shapes = (WIDTH, 64), (64,), (64, WIDTH)
    return [random.standard_normal(shape, np.float32) / 10 for shape in shapes]


def batch(rank, step, number=0):
    """Returns inputs and targets. `number` tells the batches of one step apart."""
    x = np.random.default_rng([rank, step, number]).standard_normal((16, WIDTH), np.float32)
    return x, np.tanh(np.roll(x, 1, 1))


def spiky_sizes():
    """Returns the size of each element of a gradient whose rows and columns have outliers.

    Two ranks cut it inside a row, and inside a block of lean.
    """
    rows, columns = np.ones((301, 1), np.float32), np.ones(192, np.float32)
    rows[::3], columns[5::64] = 1000, 300
    return rows * columns


def spiky_gradient(rank):
    sizes = spiky_sizes()
    return np.random.default_rng(rank).standard_normal(sizes.shape, np.float32) * sizes


def drowned_share(average):
    """Returns the mean share of noise in the elements of what two ranks made of those gradients."""
    exact = (spiky_gradient(0) + spiky_gradient(1)) / 2
    noise = np.square(np.asarray(average).reshape(exact.shape) - exact)
    return float((noise / (noise + np.square(spiky_sizes()) / 2)).mean())


def task_mask(task):
    """Returns the weights of the outputs in the loss of task 0 or 1."""
    return (np.arange(WIDTH) % 2 == task).astype(np.float32)


def loss_factors(rank, step):
    """Returns a factor for the loss of each attempt at a step. All but the last overflow."""
    return [np.float32(np.inf if rank else 1)] * OVERFLOWS.get(step, 0) + [np.float32(1)]


class Outcome(NamedTuple):
    """What a loop has done to the models that it has trained."""

    moves: np.ndarray  # the last weights less the first
    share: float | None  # of the dense bytes, sent for the first model in the last steps


class FrontEnd:
    """The base class of the adapters. An object serves one run of one loop."""

    drops = ()  # the loops in which it must go on without state
    # These loops change an average that includes a residual, so error feedback is less exact.
    distorts = ("clipping",)
    # With error feedback these loops must end where another does, which lacks their unused passes.
    twins = {"loss_scale": "plain", "gan": "frozen_gan"}

    def __init__(self, rank, spec):
        """With the spec None it makes the control."""
        self.rank, self.spec, self.models, self._before = rank, spec, [], None

    def counters(self):
        """Returns the statistics of the first model, or None if they include its weights."""
        raise NotImplementedError

    def weights(self, model):
        """Returns the whole weights of one of `models`, as a list of arrays."""
        raise NotImplementedError

    def maxima(self, values):
        """Returns the maxima of an array over all ranks."""
        raise NotImplementedError

    def has_state(self):
        """Returns whether the first model has kept its state, or None if only its bytes tell."""

    def most_distance(self, loop):
        """Returns how far from its control a loop may end."""
        if self.spec in (SMALL, TOPK) and loop in self.drops:
            return _MOST_DISTANCE_WITHOUT_STATE
        if self.spec in (SMALL, TOPK) and loop in self.distorts:
            return _MOST_DISTANCE_IF_DISTORTED[self.spec]
        return _MOST_DISTANCE[self.spec]

    def steps(self):
        """Yields the numbers of the steps."""
        for step in range(STEPS):
            if step == STEPS - LAST_STEPS and self.spec:
                self._before = self.counters()
            yield step

    def outcome(self):
        """Returns the outcome after the loop. Model i must have begun with first_weights(i)."""
        moves = [
            np.ravel(end) - start.ravel()
            for seed, model in enumerate(self.models)
            for end, start in zip(self.weights(model), first_weights(seed))
        ]
        share = None
        if self._before:
            now = self.counters()
            sent, dense = (now[key] - self._before[key] for key in ("sent_bytes", "dense_bytes"))
            share = sent / dense
        return Outcome(np.concatenate(moves), share)


@contextlib.contextmanager
def _said():
    """Yields a list that gets Tersum's warnings."""
    lines, handler, logger = [], logging.Handler(logging.WARNING), logging.getLogger("tersum")
    handler.emit = lambda record: lines.append(record.getMessage())
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)


def _distance(got, right):
    return float(np.linalg.norm(got.moves - right.moves) / np.linalg.norm(right.moves))


def _check(run, loop, spec):
    """Runs a case and its controls on all ranks, and only then asserts."""
    (side, got, lines), control = run(loop, spec), run(loop, None)[1]
    twin = run(side.twins[loop], spec)[1] if spec == TOPK and loop in side.twins else None
    largest, smallest = side.maxima(got.moves), -side.maxima(-got.moves)
    distance = _distance(got, control)
    if side.rank == 0:
        print(f"{type(side).__name__} {loop} {spec}: {distance:.2g} off, share {got.share}")
    assert np.array_equal(largest, smallest), "the replicas differ"
    assert distance <= side.most_distance(loop), f"it ends {distance:.2g} from the control"
    assert spec == EXACT or distance > _MOST_DISTANCE[EXACT], "nothing was compressed"
    if twin is not None:
        distance = _distance(got, twin)
        assert distance <= 1e-5, f"it ends {distance:.2g} from {side.twins[loop]}"
    has_state = spec in (SMALL, TOPK)
    drops = has_state and loop in side.drops
    assert len(lines) == (drops and side.rank == 0) and all(_LINE in one for one in lines), lines
    if has_state:
        assert side.has_state() in (None, not drops)
    if spec != EXACT and got.share is not None:  # Eight bits are a quarter of the dense bytes.
        assert (0.25 < got.share < 0.35) if drops else (got.share < 0.22), got.share


def failures_of(kind, loops, rank, cases):
    """Returns the tracebacks of those (loop, spec) that fail with the front end `kind`.

    loops: a function for each name, which takes an object of `kind`.
    """

    @functools.cache
    def run(loop, spec):
        side = kind(rank, spec)
        with _said() as lines:
            loops[loop](side)
        return side, side.outcome(), lines

    failures = {}
    for case in cases:
        try:
            _check(run, *case)
        except Exception:
            failures[case] = f"{case} on rank {rank}: {traceback.format_exc()}"
    return failures


# ---- the bytes between hosts ----

LARGE = 1024, 1024  # the shape of the one gradient whose bytes are counted
HOSTS = "ab", "aaaabbbb"
WARM_UP, COUNTED = 3, 2  # steps
# These have no state, residuals, sparse residuals, several rounds, and a momentum of their own.
KINDS = LEAN, SMALL, "topk:ratio=0.01+ef", "powersgd:rank=4+ef", "dgc:ratio=0.01"
BY_RANK = "signsgd", "demo"  # These methods count the ranks, so each rank sends.


def all_specs():
    """Returns KINDS, and a spec for each further preset and each method of the registry."""
    command = [program("tersum-info"), "--json"]
    known = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    presets = [f"preset:{one['name']}" for one in known["presets"]]
    methods = [
        one["default"] + "+ef" * ("+ef" in one["needs"])
        for one in known["compressors"]
        if one["name"] not in BY_RANK
    ]
    return list(dict.fromkeys([*KINDS, *presets, *methods]))


def has_momentum(spec):
    """Sharded models and tapes refuse a method that applies a momentum of its own."""
    return spec.startswith("dgc")


def _large_gradient(rank, size, step):
    """Ranks of one host differ. Their mean has the same distribution with any number of them."""
    host = np.random.default_rng([step, 2 * rank // size]).standard_normal(LARGE, np.float32)
    return host * (1 if size == 2 else 0.5 + rank % 2)


def link_bytes_of(rank, size, step):
    """Returns what this process sends to other hosts in some calls of step(gradient)."""

    def total():
        sent, seconds = ctypes.c_uint64(), ctypes.c_double()
        call("link_use", ctypes.byref(sent), ctypes.byref(seconds))
        return sent.value

    for number in range(WARM_UP + COUNTED):
        if number == WARM_UP:
            before = total()
        step(_large_gradient(rank, size, number))
    return total() - before


def assert_one_copy(spec, alone, together):
    """Takes the results of link_bytes_of() on all ranks, with each of HOSTS."""
    print(f"{spec}: {sum(together)} bytes with 4 ranks on each host, and {sum(alone)} with 1")
    most = 1.5 if spec.startswith("sketchml") else 1.1  # Each shard's payload has 256 means.
    assert 0 < sum(together) <= most * sum(alone), f"{spec}: {sum(together)} for {sum(alone)}"
