"""The residuals in the ordinary checkpoints of a DistributedOptimizer."""

import copy
import os
import signal
from unittest import mock

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import Given, distributed, flat, init, rand, run, train
from tersum._exchange.kept import KeptExchange

pytestmark = pytest.mark.long

SPEC, SHAPE, STEPS = "topk:ratio=0.25+ef", (64, 64), 3


def fresh(rank, spec=SPEC, **settings):
    model = Given(rank.device, [SHAPE])
    return model, distributed(model, spec, settings={"lr": 1, **settings})


def save(path, *parts):
    torch.save([part.state_dict() for part in parts], path)


def load(path, *parts):
    for part, state in zip(parts, torch.load(path, weights_only=True)):
        part.load_state_dict(state)


def broadcast(model, optimizer):
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)


def assert_all_arrives(model, optimizer, ranks):
    """Steps without gradients must deliver the rest of what so many ranks have had."""
    for _ in range(8):
        optimizer.zero_grad()
        (0 * model.weights[0]).sum().backward()
        optimizer.step()
    total = sum(rand(r, 10 * step, *SHAPE) for r in range(ranks) for step in range(STEPS))
    torch.testing.assert_close(flat(model), -total.flatten() / ranks, atol=1e-5, rtol=0)


def first_run(rank, folder):
    """Rank 0 saves when the others are on their way out."""
    init()
    model, optimizer = fresh(rank)
    train(model, optimizer, rank.rank, range(STEPS))
    save(folder / f"{rank.rank}.pt", model, optimizer)
    hvd.shutdown()


def resumed_run(rank, folder):
    for loaders in [0], range(hvd.size()):
        for is_wrapped in True, False:
            model = Given(rank.device, [SHAPE])
            optimizer = torch.optim.SGD(model.parameters(), 1)
            options = {"compression": hvd.Compression.spec(SPEC)}
            if is_wrapped:
                optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
            if rank.rank in loaders:
                load(folder / "0.pt", model, optimizer)
            if len(loaders) == 1 or is_wrapped:
                broadcast(model, optimizer)
            if not is_wrapped:
                optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
            assert_all_arrives(model, optimizer, 3)


def test_rank_0s_checkpoint_loses_nothing_on_any_number_of_ranks(job, tmp_path):
    job(first_run, tmp_path, ranks=3, backend=None)
    for ranks in 3, 2, 1:
        run(job, resumed_run, tmp_path, ranks=ranks)


def same_bits(rank, folder):
    for spec, momentum, savers in (SPEC, 0, [0, 1, 2]), (f"{SPEC}+momentum=0.5", 0.5, [0]):
        model, optimizer = fresh(rank, spec, momentum=momentum)
        train(model, optimizer, rank.rank, range(2))
        if rank.rank in savers:
            save(folder / f"{rank.rank}.pt", model, optimizer)
        expected = train(model, optimizer, rank.rank, range(2, 4))
        for parts in (model, optimizer), fresh(rank, spec, momentum=momentum):
            if rank.rank in savers:
                load(folder / f"{rank.rank}.pt", *parts)
            broadcast(*parts)
            assert torch.equal(train(*parts, rank.rank, range(2, 4)), expected)


@pytest.mark.ci
def test_a_live_or_a_new_optimizer_resumes_with_the_same_bits(job, tmp_path):
    run(job, same_bits, tmp_path, ranks=3)


def elastic(rank, folder):
    """Rank 1 has read a stale checkpoint, as a newcomer does, and the job begins anew."""
    fetch, KeptExchange.fetch = KeptExchange.fetch, None
    model, optimizer = fresh(rank, "preset:lean")
    train(model, optimizer, rank.rank, [0])
    copy.deepcopy(optimizer.state_dict())
    model, optimizer = fresh(rank)
    state = hvd.elastic.TorchState(model, optimizer)
    for step in range(STEPS):
        train(model, optimizer, rank.rank, [step])
        assert optimizer.state_dict()["param_groups"][0]["lr"] == 1
        state.commit()
    KeptExchange.fetch = fetch
    if rank.rank == 0:
        save(folder / "0.pt", model, optimizer)
    train(model, optimizer, rank.rank, [STEPS])
    state.restore()
    hvd.shutdown()
    init()
    state.sync()
    assert_all_arrives(model, optimizer, 2)
    if rank.rank == 1:
        load(folder / "0.pt", model, optimizer)
    state.sync()
    assert_all_arrives(model, optimizer, 2)


def test_commits_and_state_dict_fetch_nothing_and_no_residual_arrives_twice(job, tmp_path):
    run(job, elastic, tmp_path)


def by_host(rank, path):
    """The first state is stored by rank, as releases until 2.0.0 did in host memory."""
    replan = KeptExchange.replan

    def by_rank(exchange, communicator, gradients, options):
        replan(exchange, communicator, gradients, options._replace(by_host=False))

    for way in by_rank, replan:
        with mock.patch.object(KeptExchange, "replan", way):
            train(*(parts := fresh(rank)), rank.rank, range(STEPS))
        state = hvd.elastic.TorchState(*parts)
        if rank.rank == 0:
            save(path, *parts)
            load(path, *(resumed := fresh(rank)))
        else:
            resumed = fresh(rank)
        broadcast(*resumed)
        assert_all_arrives(*resumed, 3)
    expected = train(*parts, rank.rank, [STEPS])
    state.restore()
    assert torch.equal(train(*parts, rank.rank, [STEPS]), expected)
    state.restore()
    hvd.shutdown()
    init()
    assert_all_arrives(*parts, 3)


def test_residuals_of_uneven_hosts_outlive_a_file_of_rank_0_a_commit_and_their_job(job, tmp_path):
    run(job, by_host, tmp_path / "0.pt", hosts="aab")


def saved_after_a_death(rank, path):
    init()
    model, optimizer = fresh(rank)
    train(model, optimizer, rank.rank, range(2))
    hvd.barrier()
    if rank.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(hvd.HorovodInternalError):
        hvd.barrier()
    with pytest.warns(UserWarning, match="the checkpoint lacks"):
        save(path, model, optimizer)
    hvd.shutdown()
    return flat(model)


def resumed_without(rank, path, weights):
    model, optimizer = fresh(rank)
    load(path, model, optimizer)
    assert torch.equal(flat(model), weights)
    with pytest.warns(UserWarning, match="resumes without some residuals.*rank 1"):
        train(model, optimizer, rank.rank, [2])


def test_a_failed_fetch_saves_the_weights_and_the_resume_names_the_rank(job, tmp_path):
    weights, _ = job(saved_after_a_death, tmp_path / "0.pt", backend=None, may_die=[1])
    run(job, resumed_without, tmp_path / "0.pt", weights)


def left_early(rank):
    """A rank that stays for a last checkpoint must not keep rank 0 waiting in a call."""
    init()
    train(*(parts := fresh(rank)), rank.rank, [0])
    hvd.barrier()
    if rank.rank == 0:
        with pytest.raises(hvd.HorovodInternalError):
            train(*parts, rank.rank, [1])
    hvd.shutdown()


def test_a_rank_that_shuts_down_fails_the_next_step_of_rank_0(job):
    job(left_early, backend=None, timeout=50)
