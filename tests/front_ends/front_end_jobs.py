"""Runs the chosen cases of a front end in one job, when the first of them asks for its result."""

import functools
import importlib
import importlib.util
import os

import pytest
from engines import ENVIRONMENT
from rank_processes import run_ranks

_NEEDS = {"jax": "optax", "zero2": "deepspeed", "zero3": "deepspeed"}


def _rank(me, function, front_end, cases):
    local_size = me.size // 2  # Every job has two hosts.
    os.environ.update(LOCAL_RANK=str(me.rank % local_size), LOCAL_WORLD_SIZE=str(local_size))
    module = importlib.import_module("jax_front_end" if front_end == "jax" else "torch_front_ends")
    return getattr(module, function)(me, front_end, cases)


@functools.cache
def _job(function, front_end, cases, hosts, auto):
    """Returns what the ranks have returned, or the error of the job."""
    variables = {**ENVIRONMENT, "TERSUM_COMPRESS_MIN_BYTES": "1024"}  # also for shards in fp16
    if auto:  # The second variable repeats what the trial would choose on a slow link.
        variables.update(TERSUM_AUTO=auto, TERSUM_COMPRESSOR=auto, TERSUM_EMULATE="200mbit")
    arguments = function, front_end, cases
    try:
        return run_ranks(
            _rank, *arguments, hosts=hosts, backend=None, environment=variables, timeout=1200
        )
    except AssertionError as error:
        return error


def results_of(request, function, case_of, hosts="ab"):
    """Returns by rank the results of a job that has this test's case, and others of the session.

    function: the name of the ranks' function in torch_front_ends.py or jax_front_end.py.
    case_of: returns the case for the parameters of a test.
    """
    own = request.node.callspec.params
    front_end = own["front_end"]
    if front_end in _NEEDS and importlib.util.find_spec(_NEEDS[front_end]) is None:
        pytest.skip(f"it needs {_NEEDS[front_end]}")
    shared = ["front_end", *["spec"] * (front_end == "auto")]  # The variable names one spec.
    cases = tuple(
        case_of(item.callspec.params)
        for item in request.session.items
        if getattr(item, "function", None) is request.node.function
        and all(item.callspec.params[name] == own[name] for name in shared)
    )
    found = _job(function, front_end, cases, hosts, own["spec"] if front_end == "auto" else None)
    if isinstance(found, AssertionError):
        raise found
    return found
