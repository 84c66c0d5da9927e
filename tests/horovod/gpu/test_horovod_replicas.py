"""The error for a forgotten broadcast, and the programs that must not get it."""

import os

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import Given, distributed, run, train

pytestmark = pytest.mark.long

MESSAGE = r"weights\.1 differs between the ranks.*broadcast_parameters.*TERSUM_CHECK_REPLICAS=0"
WAYS = [{}, {"spec": "sign+ef"}, {"op": hvd.Adasum}, {"op": hvd.Sum, "groups": 2}]


def apart(rank):
    """Returns a model of which the last rank has one other element."""
    model = Given(rank.device)
    model.weights[1].data[3, 4] += 1e-3 * (rank.rank == hvd.size() - 1)
    return model


def forgotten(rank):
    for options in WAYS:
        model = apart(rank)
        optimizer = distributed(model, **options)
        train(model, optimizer, rank.rank, [0])
        for _ in range(2):  # A program that catches the error cannot go on in silence.
            with pytest.raises(RuntimeError, match=MESSAGE):
                train(model, optimizer, rank.rank, [1])
        hvd.broadcast_parameters(model.state_dict(), 0)
        train(model, optimizer, rank.rank, [1])
        model.weights[1].data += rank.rank  # Nothing is compared after that.
        train(model, optimizer, rank.rank, [2])

    model = apart(rank)
    optimizer = distributed(model)
    with pytest.raises(RuntimeError, match=MESSAGE):
        for _ in range(3):  # These updates need no step().
            optimizer.zero_grad()
            sum(weight.sum() for weight in model.weights).backward()
            optimizer.synchronize()
            for weight in model.weights:
                weight.data.sub_(weight.grad)


def test_all_ranks_raise_in_the_second_step(job):
    run(job, forgotten, ranks=3)


def late_parameters_and_process_sets(rank):
    model, pair = apart(rank), hvd.add_process_set([0, 1])
    train(model, distributed(model, process_set=pair), rank.rank, range(3))
    model.weights[1].requires_grad = False
    optimizer = distributed(model)
    hvd.broadcast_parameters([model.weights[0], model.weights[2]], 0)
    train(model, optimizer, rank.rank, range(3))
    model.weights[1].requires_grad = True
    train(model, optimizer, rank.rank, [3])
    with pytest.raises(RuntimeError, match=MESSAGE):
        train(model, optimizer, rank.rank, [4])


def test_only_parameters_that_these_ranks_average_are_compared(job):
    variables = {"HOROVOD_DYNAMIC_PROCESS_SETS": "1"}
    run(job, late_parameters_and_process_sets, ranks=3, environment=variables)


def broadcast_after_the_first_step(rank):
    """That step has several passes and reductions, and one weight is a NaN of either sign."""
    model = apart(rank)
    optimizer = distributed(model, backward_passes_per_step=2)
    for step in range(3):
        for _ in range(2):
            optimizer.zero_grad()
            for _ in range(2):
                model(rank.rank, step).backward()
            optimizer.synchronize()
        with optimizer.skip_synchronize():
            optimizer.step()
        if step == 0:
            hvd.broadcast_parameters(model.state_dict(), 0)
            model.weights[2].data[0] = [torch.nan, -torch.nan][rank.rank]


def shifted_for_each_pass(rank):
    """Each rank adds its own noise, as SAM does too, and takes it away before the update."""
    for updates_by_hand in False, True:
        model = apart(rank)
        optimizer = distributed(model)
        for step in range(4):
            optimizer.zero_grad()
            weights = [weight.detach().clone() for weight in model.weights]
            model.weights[0].data += 1 + rank.rank
            model(rank.rank, step).backward()
            optimizer.synchronize()
            for weight, old in zip(model.weights, weights):
                weight.data.copy_(old - weight.grad * updates_by_hand)
            if not updates_by_hand:
                with optimizer.skip_synchronize():
                    optimizer.step()
            if step == 0:
                hvd.broadcast_parameters(model.state_dict(), 0)


def uneven_steps(rank):
    """The ranks reach their second steps at different times, and then one has a new optimizer."""
    model = Given(rank.device)
    optimizer = distributed(model)
    for epoch, steps in enumerate([1 + 2 * rank.rank, 2, 3]):
        if epoch == 2 and rank.rank == 1:
            optimizer = distributed(model)
        train(model, optimizer, rank.rank, range(steps))
        hvd.broadcast_parameters(model.state_dict(), hvd.join())


def waived(rank):
    if rank.rank == 1:
        os.environ["TERSUM_CHECK_REPLICAS"] = "off"
    for options in WAYS:
        model = apart(rank)
        train(model, distributed(model, **options), rank.rank, range(3))


@pytest.mark.parametrize(
    "program", [broadcast_after_the_first_step, shifted_for_each_pass, uneven_steps, waived]
)
def test_no_error_and_no_hang(job, program):
    run(job, program)
