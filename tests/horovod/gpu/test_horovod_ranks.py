"""Horovod's ranks, process sets, sampler and derivatives of operations, against known values."""

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import run

pytestmark = pytest.mark.long


def places(rank):
    own = hvd.local_rank(), hvd.local_size(), hvd.cross_rank(), hvd.cross_size()
    assert not hvd.is_homogeneous()
    pair = hvd.add_process_set([0, 2])
    if pair.included():
        assert (pair.rank(), pair.size()) == (rank.rank // 2, 2)
        assert hvd.allreduce(torch.tensor(rank.rank + 1), op=hvd.Sum, process_set=pair) == 4
    assert hvd.remove_process_set(pair) and not hvd.remove_process_set(pair)
    return hvd.allgather_object(own)


def test_ranks_know_their_places_in_hosts_and_process_sets(job):
    found = run(job, places, hosts="aab", environment={"HOROVOD_DYNAMIC_PROCESS_SETS": "1"})
    assert found == [[(0, 2, 0, 2), (1, 2, 0, 1), (0, 1, 1, 2)]] * 3


def two_epochs_and_a_resume(rank):
    sampler, resumed = (hvd.elastic.ElasticSampler(range(12)) for _ in range(2))
    first = list(sampler)
    sampler.record_batch(0, 2)
    sampler.set_epoch(1)
    second = list(sampler)
    sampler.record_batch(0, 2)
    resumed.load_state_dict(sampler.state_dict())
    assert first != second and list(resumed) == second[2:]
    return second


def test_the_sampler_shuffles_each_epoch_and_resumes_inside_one(job):
    assert sorted(sum(run(job, two_epochs_and_a_resume), [])) == list(range(12))


def derivatives(rank):
    def gradient(operation):
        """Rank r weighs the elements of its result with (r + 1) times 1, 10."""
        x = torch.ones(2, requires_grad=True)
        result = operation(x)
        (result * torch.tensor([1, 10])[: len(result)] * (rank.rank + 1)).sum().backward()
        return x.grad.tolist()

    assert gradient(lambda x: hvd.broadcast(x, 1)) == [[0, 0], [1.5, 15]][rank.rank]
    assert gradient(hvd.alltoall) == [[1, 2], [10, 20]][rank.rank]
    assert gradient(lambda x: hvd.reducescatter(x, op=hvd.Average)) == [1, 2]
    assert gradient(lambda x: hvd.reducescatter(x, op=hvd.Sum)) == [2, 4]


def test_operations_have_the_derivatives_that_horovod_gives_them(job):
    run(job, derivatives)


def groups(rank):
    def tensors():
        return [torch.tensor([rank.rank, 2.0]), torch.tensor([4.0, 2.0 * rank.rank])]

    def lists(results):
        return [one.tolist() for one in results]

    in_place = tensors()
    hvd.grouped_allreduce_(in_place, op=hvd.Sum)
    assert lists(in_place) == [[1, 4], [8, 2]]
    assert lists(hvd.synchronize(hvd.grouped_allreduce_async(tensors()))) == [[0.5, 2], [4, 1]]
    gathered = hvd.synchronize(hvd.grouped_allgather_async(tensors()))
    assert lists(gathered) == [[0, 2, 1, 2], [4, 0, 4, 2]]
    assert lists(hvd.grouped_reducescatter(tensors())) == [[[0.5], [4]], [[2], [1]]][rank.rank]


def test_grouped_operations_treat_each_tensor_as_a_single_call_does(job):
    run(job, groups)
