"""The errors for a forgotten broadcast, and for a resume without residuals."""

import os

import jax
import numpy as np
import optax
import pytest
import tersum.jax as tj
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from rank_processes import run_ranks

MESSAGE = r"b\.0 differs between the ranks.*tersum\.jax\.broadcast.*TERSUM_CHECK_REPLICAS=0"
GRADIENTS = {"a": np.ones(4096, np.float32), "b": [np.ones(2, np.float32)], "own": None}


def begin(rank):
    nan = np.float32([np.nan, -np.nan][rank])
    return {"a": np.full(4096, nan), "b": [np.float32([1, 1 + rank / 1024])], "own": 1.0 * rank}


def stepper(optimizer, compiles=jax.jit):
    update = compiles(optimizer.update)

    def step(params, state):
        return jax.block_until_ready(update(GRADIENTS, state, params)[1])

    return step


def fails(words, step, *arguments):
    with pytest.raises(jax.errors.JaxRuntimeError, match=words):
        step(*arguments)
    tj.barrier()


def check_forgotten_broadcast(rank):
    params = begin(rank)
    sharding = NamedSharding(Mesh(jax.devices(), ["x"]), PartitionSpec("x"))
    sharded = {**params, "b": [jax.device_put(params["b"][0], sharding)]}
    for compiles, apart in (jax.jit, params), (lambda f: f, params), (jax.jit, sharded):
        average = tj.average_gradients()
        step = stepper(average, compiles)
        state = step(apart, average.init(None))
        fails(MESSAGE, step, apart, state)
        state = step({**params, "b": tj.broadcast(params["b"])}, state)
        step(params, state)  # Nothing is compared after that.


def check_micro_batches_and_waiver(rank):
    params, optimizer = begin(rank), optax.MultiSteps(tj.average_gradients(), 3)
    step, state = stepper(optimizer), optimizer.init(GRADIENTS)
    for _ in range(3):
        state = step(params, state)
    fails(MESSAGE, step, params, state)
    os.environ["TERSUM_CHECK_REPLICAS"] = "0"
    step(params, state)


def check_resume():
    def trainer(spec):
        average = tj.average_gradients(spec)
        return average, stepper(average)

    average, step = trainer("topk:ratio=0.1+ef")
    state = step(None, average.init(None))
    trainer("preset:lean")[1](None, state)
    average, step = trainer("topk:ratio=0.1+ef")
    for _ in range(2):
        fails(r"without its residuals.*load_state_dict\(average, None\)", step, None, state)
    tj.load_state_dict(average, None)
    step(None, step(None, state))


def checks(me):
    jax.config.update("jax_num_cpu_devices", 2)
    check_forgotten_broadcast(me.rank)
    check_micro_batches_and_waiver(me.rank)
    check_resume()


def test_different_replicas_and_missing_residuals_are_errors_unless_waived():
    run_ranks(checks, backend=None)  # One job has all checks, since JAX starts slowly.
