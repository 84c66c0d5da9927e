"""A forgotten broadcast is an error, and the residuals stay with their optimizer state."""

import functools
import os
from unittest import mock

import jax
import numpy as np
import optax
import pytest
import tersum.jax as tj
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from rank_processes import run_ranks
from tersum.jax import _exchange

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


def check_updates_without_parameters(rank):
    """It runs before any broadcast."""
    average = tj.average_gradients()
    step = stepper(average)
    state = step(None, average.init(None))
    fails("gets no parameters.*broadcast.*TERSUM_CHECK_REPLICAS=0", step, None, state)
    with mock.patch.dict(os.environ, TERSUM_CHECK_REPLICAS=str(rank)):
        step(None, step(None, state))
    state = step(None, average.init(None))
    fails("gets no parameters", step, None, state)
    tj.broadcast(1).block_until_ready()
    step(None, step(None, state))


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

    state = tj.AverageState(np.uint32(7))  # as from an earlier job
    trainer("preset:lean")[1](None, state)
    average, step = trainer("topk:ratio=0.1+ef")
    for _ in range(2):
        fails(r"without its residuals.*load_state_dict\(average, None\).*inject", step, None, state)
    tj.load_state_dict(average, None)
    step(None, step(None, state))


def noise(rank, step):
    return np.random.default_rng([rank, step]).standard_normal((64, 64), np.float32)


def run_steps(update, state, rank, steps):
    results = []
    for step in steps:
        result, state = update(noise(rank, step), state, step)
        results.append(np.asarray(result))
    return np.stack(results), state


def check_averages_that_are_made_anew(rank):
    """optax.inject_hyperparams() builds the chain again in each trace, and eagerly in each step."""
    for spec in "topk:ratio=0.1+ef", "preset:lean":

        def chain(learning_rate, spec=spec):
            return optax.chain(tj.average_gradients(spec), optax.sgd(learning_rate))

        def results(optimizer, compiles):
            # The last argument stands for a batch, whose length changes.
            step = compiles(lambda gradient, state, _: optimizer.update(gradient, state))
            state, found = optimizer.init(noise(0, 0)), []
            for number in range(4):
                result, state = step(noise(rank, number), state, np.zeros(1 + (number == 2)))
                found.append(np.asarray(result))
            return found

        right, injected = results(chain(0.5), jax.jit), optax.inject_hyperparams(chain)(0.5)
        for compiles in jax.jit, lambda function: function:
            np.testing.assert_array_equal(results(injected, compiles), right)


def check_loading_on_one_rank(rank):
    def trainer():
        average = tj.average_gradients("topk:ratio=0.1+ef+momentum=0.5", momentum=0.5)
        update = jax.jit(lambda gradient, state, _: average.update(gradient, state))
        return average, functools.partial(run_steps, update, rank=rank)

    average, train = trainer()
    _, state = train(average.init(None), steps=range(2))
    own, of_all = (tj.state_dict(average, state, all_ranks) for all_ranks in (False, True))
    right, _ = train(state, steps=range(2, 5))
    for loader, (its, train_on) in enumerate([(average, train), trainer()]):
        if rank == loader:
            tj.load_state_dict(its, of_all)
        np.testing.assert_array_equal(train_on(state, steps=range(2, 5))[0], right)
    if rank == 0:
        tj.load_state_dict(average, own)
    fails("rank 1 has not called load_state_dict", lambda: train(state, steps=[2]))
    if rank == 1:
        tj.load_state_dict(average, own)
    np.testing.assert_array_equal(train(state, steps=range(2, 5))[0], right)


def checks(me):
    jax.config.update("jax_num_cpu_devices", 2)
    check_updates_without_parameters(me.rank)
    check_forgotten_broadcast(me.rank)
    check_micro_batches_and_waiver(me.rank)
    check_resume()
    check_averages_that_are_made_anew(me.rank)
    check_loading_on_one_rank(me.rank)


@pytest.mark.long
def test_different_replicas_and_missing_residuals_are_errors_unless_waived():
    run_ranks(checks, backend=None)  # One job has all checks, since JAX starts slowly.


def deliver_residuals_of_ranks(me):
    """A job that summed inside no host has saved them, and only rank 3 loads."""
    spec, options = "topk:ratio=0.25+ef", functools.partial(_exchange.Options, by_host=False)
    old, new = tj.average_gradients(spec), tj.average_gradients(spec)
    tj.broadcast(0)
    with mock.patch.object(_exchange, "Options", options):
        total, state = jax.block_until_ready(old.update(noise(me.rank, 0), old.init(None)))
    saved = tj.state_dict(old, state, all_ranks=True)
    assert (np.asarray(total) == 0).any()
    tj.load_state_dict(new, saved if me.rank == 3 else None)
    for _ in range(12):
        result, state = new.update(0 * noise(0, 0), state)
        total = total + result
    np.testing.assert_allclose(total, sum(noise(rank, 0) for rank in range(4)) / 4, atol=1e-5)


def test_residuals_that_were_stored_by_rank_arrive_whole_through_the_hosts():
    run_ranks(deliver_residuals_of_ranks, hosts="aabb", backend=None)
