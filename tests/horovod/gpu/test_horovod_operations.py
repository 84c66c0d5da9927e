"""Horovod's operations on tensors of the device under test, against known values."""

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import flat, loss_of, mlp, rand, run

pytestmark = pytest.mark.long(on="gpus")


def check(rank, result, expected):
    assert result.device == rank.device
    assert result.cpu().tolist() == expected


def samples_around_a_reset(rank):
    sampler = hvd.elastic.ElasticSampler(range(12))
    first = list(sampler)[:2]
    sampler.record_batch(0, 2)
    sampler.reset()
    return first + list(sampler)


def test_after_a_reset_the_sampler_deals_out_only_the_rest(job):
    first, second = run(job, samples_around_a_reset)
    assert sorted(first + second) == list(range(12))


def operations(rank):
    def of(*values, dtype=torch.float32):
        return torch.tensor(values, dtype=dtype).to(rank.device)

    r = rank.rank
    for op, expected in (
        (hvd.Average, [1.5, 3]),
        (hvd.Sum, [3, 6]),
        (hvd.Min, [1, 2]),
        (hvd.Max, [2, 4]),
        (hvd.Product, [2, 8]),
    ):
        for dtype in torch.float32, torch.float16, torch.bfloat16, torch.float64:
            check(rank, hvd.allreduce(of(r + 1, 2 * r + 2, dtype=dtype), op=op), expected)
    check(rank, hvd.allreduce(of(1 - r, 2 * r), op=hvd.Adasum), [1, 2])  # orthogonal: their sum
    check(rank, hvd.allreduce(of(3, 4), op=hvd.Adasum), [3, 4])  # equal: their average
    check(rank, hvd.allreduce(of(r, dtype=torch.int64), op=hvd.Sum), [1])
    check(rank, hvd.allreduce(of(1 + 2**-12), compression=hvd.Compression.fp16), [1])
    check(rank, hvd.allreduce(of(r), prescale_factor=2, postscale_factor=3), [3])
    in_place = of(r, 4)
    assert hvd.allreduce_(in_place) is in_place
    check(rank, in_place, [0.5, 4])
    for result, expected in zip(hvd.grouped_allreduce([of(r), of(2, r)]), ([0.5], [2, 0.5])):
        check(rank, result, expected)
    check(rank, hvd.allgather(of(*range(r + 1))), [0, 0, 1])
    check(rank, hvd.grouped_allgather([of(), of(r)])[0], [])
    check(rank, hvd.broadcast(of(r + 5), 1), [6])
    check(rank, hvd.broadcast_(of(r + 5), 0), [5])
    rows, splits = hvd.alltoall(of(r, 10 + r, 20 + r), of(1, 2, dtype=torch.int32))
    check(rank, rows, [[0, 1], [10, 20, 11, 21]][r])
    check(rank, splits, [r + 1, r + 1])
    check(rank, hvd.reducescatter(of(r, 2, 3), op=hvd.Sum), [[1, 4], [6]][r])

    x = of(r + 1).requires_grad_()
    (hvd.allreduce(x * x, op=hvd.Sum) + hvd.allgather(x).sum()).sum().backward()
    check(rank, x.grad, [4 * (r + 1) + 1])

    handles = [hvd.allreduce_async(of(i + r) * 2, name=str(i)) for i in range(20)]
    for i, handle in enumerate(handles):  # their inputs are freed, and the memory is used again
        check(rank, hvd.synchronize(handle), [2 * i + 1])


@pytest.mark.everyday
def test_operations(job):
    run(job, operations)


def refusals(rank):
    with pytest.raises(ValueError, match='device "meta"'):
        hvd.allreduce(torch.ones(2, device="meta"))
    if rank.device.type != "cpu":
        with pytest.raises(hvd.HorovodInternalError, match="tensors on a GPU"):
            hvd.allreduce(torch.ones(2, device=rank.device if rank.rank else "cpu"), name="places")
        with pytest.raises(hvd.HorovodInternalError, match="two groups"):
            hvd.grouped_allreduce([torch.ones(2), torch.ones(2, device=rank.device)])


def test_other_devices_are_refused_by_name(job):
    run(job, refusals)


def broadcasts(rank):
    model = mlp(rank.device, seed=rank.rank)
    model.phase = torch.nn.Parameter(torch.full((3,), 1j * (rank.rank + 1)).to(rank.device))
    model[0].weight.data = model[0].weight.data.t().contiguous().t()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01 * (rank.rank + 1))
    if rank.rank == 1:
        loss_of(model, 0, 0).backward()
        optimizer.step()
    before = flat(model)
    hvd.broadcast_parameters(model.state_dict(), 1)
    hvd.broadcast_optimizer_state(optimizer, 1)
    state = optimizer.state[model[0].weight]
    assert state["exp_avg"].device == rank.device and state["step"].is_cpu
    assert optimizer.param_groups[0]["lr"] == 0.02
    return before, flat(model), state["exp_avg"].cpu()


def test_parameters_and_optimizer_state_are_those_of_the_root(job):
    first, root = run(job, broadcasts)
    assert torch.equal(first[1], root[0]) and torch.equal(root[1], root[0])
    assert torch.equal(first[2], root[2]) and root[2].any()


def batch_norm(rank):
    parts = [rand(r, 0, 3 + r, 4, 2) for r in range(rank.size)]
    ours, theirs = hvd.SyncBatchNorm(4).to(rank.device), torch.nn.BatchNorm1d(4)
    whole = torch.cat(parts).requires_grad_()
    mine = parts[rank.rank].to(rank.device).requires_grad_()
    result, expected = ours(mine), theirs(whole)
    (result**3).sum().backward()
    (expected**3).sum().backward()
    rows = slice(3 * rank.rank, 3 * rank.rank + len(mine))
    torch.testing.assert_close(result.cpu(), expected[rows])
    torch.testing.assert_close(ours.running_var.cpu(), theirs.running_var)
    torch.testing.assert_close(mine.grad.cpu(), whole.grad[rows], atol=1e-5, rtol=1e-4)


def test_batch_norm_over_all_ranks(job):
    run(job, batch_norm)


def sparse(rank):
    parts = torch.tensor([[1, 2]]), torch.tensor([[2.0, 4.0], [2.0 * rank.rank, 0.0]])
    own = torch.sparse_coo_tensor(*(part.to(rank.device) for part in parts), check_invariants=False)
    result = hvd.sparse_allreduce_async(own, "rows", hvd.Average)()
    check(rank, result.to_dense(), [[0, 0], [2, 4], [1, 0]])


def test_sparse_allreduce(job):
    run(job, sparse)
