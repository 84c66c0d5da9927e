"""The gradients and verdicts that the tests of all front ends share. It imports no framework."""

import ctypes
import json
import subprocess

import numpy as np
from tersum._library import call
from tersum._paths import program

LEARNING_RATE = 0.2

# ---- the noise beside outliers ----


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


# ---- the bytes between hosts ----

LARGE = 1024, 1024  # the shape of the one gradient whose bytes are counted
HOSTS = "ab", "aaaabbbb"
WARM_UP, COUNTED = 3, 2  # steps
# These have no state, residuals, sparse residuals, several rounds, and a momentum of their own.
KINDS = "preset:lean", "preset:small", "topk:ratio=0.01+ef", "powersgd:rank=4+ef", "dgc:ratio=0.01"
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
