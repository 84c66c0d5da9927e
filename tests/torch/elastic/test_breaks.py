"""Loops that are left early, and models that are copied."""

import copy

import pytest
import tersum.torch as tt
import torch
from members import SAMPLES, loss_of, run, sgd, shards, step

pytestmark = pytest.mark.long


def until(host, method, last, saved=None):
    """It breaks when it has got a batch too many, and saves afterwards."""
    model = host.model("plain")
    optimizer = sgd(model)
    job, seen = host.elastic(model, optimizer), []
    if method:
        tt.sync(model, optimizer, method)
    for part, state in zip((model, optimizer, job), saved or ()):
        part.load_state_dict(state)
    for indices in job.batches(range(SAMPLES), 2):
        if job.step == last:
            break
        step(model, optimizer, indices)
        seen += indices.tolist()
    saved = copy.deepcopy([part.state_dict() for part in (model, optimizer, job)])
    job.close()
    return shards(model), seen, saved


def resumed_after_a_break(host):
    for method in "", "diloco:steps=4":
        right, everything, _ = until(host, method, None)
        _, before, saved = until(host, method, 5)
        found, after, _ = until(host, method, None, saved)
        assert before + after == everything and torch.equal(found, right), method


def test_a_checkpoint_after_a_break_keeps_the_batch_that_was_not_trained_on(job):
    run(job, resumed_after_a_break, ranks=1)


def collected_late(host):
    """As when a progress bar keeps the loop of the pass before."""
    model = host.model("plain")
    optimizer = sgd(model)
    job = host.elastic(model, optimizer)
    earlier, seen = job.batches(range(SAMPLES), 2), []
    step(model, optimizer, next(earlier))
    for indices in job.batches(range(SAMPLES), 2):
        earlier.close()
        step(model, optimizer, indices)
        seen += indices.tolist()
    job.close()
    return shards(model), seen


def test_a_loop_that_was_left_does_not_end_a_later_batch(job):
    first, second = run(job, collected_late, ranks=1)
    assert torch.equal(first[0], second[0])
    assert sorted(first[1] + second[1]) == list(range(SAMPLES))


def with_a_copy(host):
    model = host.model("ddp")
    optimizer = sgd(model)
    job = host.elastic(model, optimizer)
    tt.compress(model, "preset:lean")
    average = torch.optim.swa_utils.AveragedModel(model)
    for _ in job.steps(1):
        step(model, optimizer, [job.rank])
        average.update_parameters(model)
        with torch.no_grad():
            assert loss_of(average, [0]) == loss_of(model, [0])
    job.close()


def test_a_compressed_ddp_may_be_copied(job):
    run(job, with_a_copy, members=1)
