"""What TorchState shares and restores, the loop of elastic.run(), and the sampler's shares."""

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import run
from tersum.horovod import _elastic, _job
from tersum.horovod.common.exceptions import HostsUpdatedInterrupt

pytestmark = pytest.mark.long


def states(rank):
    def advance():
        model.weight.grad = torch.ones(1, 1)
        optimizer.step()
        sampler.record_batch(0, 1)
        state.batch += 1
        state.seen.append("more")

    def content():
        velocity = optimizer.state[model.weight]["momentum_buffer"]
        assert state.model is model and state.sampler is sampler
        return model.weight.item(), velocity.item(), sampler.processed_num, state.batch, state.seen

    model, sampler = torch.nn.Linear(1, 1, bias=False), hvd.elastic.ElasticSampler(range(20))
    torch.nn.init.constant_(model.weight, rank.rank)
    optimizer = torch.optim.SGD(model.parameters(), 1 + rank.rank, momentum=0.5)
    state = hvd.elastic.TorchState(model, optimizer, sampler=sampler, batch=5, seen=[], best=None)
    state.batch = state.best = 9
    state.restore()
    assert (state.batch, state.best) == (5, None)
    for _ in range(1 + rank.rank):
        advance()
    state.sync()
    for expected in (-1, 1, 2, 6, ["more"]), (-2.5, 1.5, 4, 7, ["more"] * 2):
        for _ in range(2):  # Training must not write into the saved copy.
            assert content() == expected
            advance()
            state.restore()
        assert content() == expected
        advance()
        state.commit()


def test_sync_gives_the_state_of_rank_0_and_restore_that_of_the_last_commit(job):
    run(job, states)


def interruptions(rank):
    sampler, starts, left, jobs = hvd.elastic.ElasticSampler(range(12)), [], [], set()
    state = hvd.elastic.TorchState(sampler=sampler, batch=10 * rank.rank)
    state.register_reset_callbacks([lambda: left.append(len(sampler))])
    state.register_reset_callbacks([lambda: left.append(state.batch)])

    @hvd.elastic.run
    def train(state, errors, result):
        assert _elastic.has_state
        starts.append(state.batch)
        jobs.add(_job.job())
        for commits in True, False:
            state.batch += 1
            sampler.record_batch(0, 1)
            if commits:
                state.commit()
        hvd.barrier()
        if errors:
            raise errors.pop(0)
        return result

    assert train(state, [hvd.HorovodInternalError(), HostsUpdatedInterrupt()], result=7) == 7
    assert (starts, left, len(jobs)) == ([0, 1, 3], [5, 1, 3, 3], 3)


def test_a_failure_returns_to_the_commit_and_a_change_of_hosts_keeps_the_progress(job):
    run(job, interruptions)


def shares(rank):
    sampler = hvd.elastic.ElasticSampler(range(7), shuffle=False)
    assert len(sampler) == 3 and list(sampler) == [[0, 3, 6], [1, 4, 0], [2, 5, 1]][rank.rank]
    for batch in range(2):
        sampler.record_batch(batch, 1)
    sampler.reset()
    assert len(sampler) == 1 and list(sampler) == [6]
    one, other = (hvd.elastic.ElasticSampler(range(99), seed=seed) for seed in (1, 3))
    assert list(one) != list(other)
    one.set_epoch(2)
    assert list(one) == list(other)  # Horovod shuffles by the sum of seed and epoch.


def test_the_sampler_pads_uneven_shares_and_follows_its_seed(job):
    run(job, shares, ranks=3)
