"""The options, process sets and refusals of Horovod's calls, SyncBatchNorm, and timelines."""

import json
import os

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import rand, run

pytestmark = pytest.mark.long


def call(name, x, *arguments, **options):
    """Returns the result of any form of an operation for one tensor, as a list."""
    is_group = name.startswith("grouped")
    result = getattr(hvd, name)([x] if is_group else x, *arguments, **options)
    result = hvd.synchronize(result) if "async" in name else result
    return (result[0] if is_group else result).tolist()


def forms(operation, in_place=False):
    endings = ["", "_async", *["_", "_async_"] * in_place]
    return [start + operation + end for start in ("", "grouped_") for end in endings]


def among_two_of_three(r, pair):
    among = {"process_set": pair}
    scaled = {"prescale_factor": 2.0, "postscale_factor": 5.0, **among}
    for name in forms("allreduce", in_place=True):
        x = torch.tensor([r + 1.0])
        assert call(name, x, op=hvd.Product, **scaled) == [4 * 6 * 5], name
        assert x.item() == (120 if name.endswith("_") else r + 1), name
        with pytest.warns(DeprecationWarning):
            assert call(name, torch.tensor([r + 1.0]), average=False, **among) == [5], name
    for name in forms("reducescatter"):
        x = torch.tensor([1.0, 4.0]) * r
        assert call(name, x, op=hvd.Sum, **scaled) == [[30], [120]][r - 1], name
    for name in forms("allgather"):
        assert call(name, torch.full((r,), r), **among) == [1, 2, 2], name
    for name in forms("broadcast", in_place=True)[:4]:
        x = torch.tensor([r])
        assert call(name, x, 1, **among) == [1] and x == (1 if name.endswith("_") else r), name
    for name in "allreduce", "grouped_allreduce", "reducescatter", "grouped_reducescatter":
        x = torch.full((2,), 1 + 2**-12)
        assert call(name, x, compression=hvd.Compression.fp16, **among)[0] == 1, name
    assert hvd.broadcast_object("x" * r, 2, **among) == "xx"
    sparse = torch.tensor([r, 0.0, 4.0]).to_sparse()
    for op, expected in (hvd.Sum, [3, 0, 8]), (hvd.Average, [1.5, 0, 4]):
        assert hvd.sparse_allreduce_async(sparse, "s", op, pair)().to_dense().tolist() == expected
    for operation, expected in [
        (lambda x: hvd.allgather(x[:r], **among), [[1.5, 0], [15, 150]]),
        (lambda x: hvd.allreduce(x, **scaled), [[15, 150]] * 2),
        (lambda x: hvd.reducescatter(x, **scaled), [[10, 20]] * 2),
        (lambda x: hvd.broadcast(x, 1, **among), [[1.5, 15], [0, 0]]),
        (lambda x: hvd.alltoall(x, [r - 1, 3 - r], **among)[0], [[2, 20], [1, 200]]),
    ]:
        result = operation(x := torch.ones(2, requires_grad=True))
        (result * torch.tensor([1, 10, 100])[: len(result)] * r).sum().backward()
        assert x.grad.tolist() == expected[r - 1]
    hvd.barrier(pair)


def process_sets(rank):
    pair, other = hvd.ProcessSet([2, 1]), hvd.ProcessSet([0, 1])
    assert (pair.size(), pair.rank()) == (None, None)
    hvd.init(process_sets=[pair, other])
    assert (pair.process_set_id, other.process_set_id, pair.ranks) == (1, 2, [1, 2])
    assert hvd.is_homogeneous() and hvd.global_process_set.ranks == [0, 1, 2]
    if rank.rank:
        among_two_of_three(rank.rank, pair)
    else:
        for use in pair.rank, lambda: hvd.barrier(pair):
            with pytest.raises(ValueError, match="rank 0 is not in"):
                use()
    for change in hvd.add_process_set, hvd.remove_process_set:
        with pytest.raises(ValueError, match="HOROVOD_DYNAMIC_PROCESS_SETS"):
            change(pair)
    hvd.barrier()
    hvd.shutdown()
    hvd.init(process_sets="dynamic")
    assert hvd.add_process_set(other) is other and hvd.add_process_set([2, 1]).size() == 2
    assert not hvd.remove_process_set(hvd.global_process_set)
    for ranks, words in ([1, 2], "already"), ([0, 3], "0 to 2"), ([-1], "0 to 2"):
        with pytest.raises(ValueError, match=words):
            hvd.add_process_set(ranks)
    hvd.barrier()
    assert hvd.remove_process_set(other) and other.process_set_id is None
    hvd.barrier()
    hvd.shutdown()
    assert not hvd.is_initialized()


def test_every_form_of_a_call_obeys_its_options_in_a_process_set(job):
    job(process_sets, ranks=3, backend=None)


def refusals(rank):
    x = torch.ones(2, 2)
    handle = hvd.allreduce_async(x)
    assert hvd.synchronize(handle) is not None and hvd.synchronize(handle) is None
    for use, words in [
        (lambda: hvd.poll(handle), "no handle"),
        (lambda: hvd.allreduce(x, average=True, op=hvd.Sum), "not both"),
        (lambda: hvd.allreduce(x, op=9), "unknown op"),
        (lambda: hvd.allreduce_(x.t()), "contiguous"),
        (lambda: hvd.allreduce_(x.to_sparse()), "not supported"),
        (lambda: hvd.allreduce(x, compression=hvd.Compression.spec("sign")), "is for Distrib"),
        (lambda: hvd.allreduce(x, process_set=hvd.ProcessSet([0])), "not registered"),
        (lambda: hvd.sparse_allreduce_async(x.to_sparse(), "s", hvd.Max), "added or averaged"),
        (lambda: hvd.broadcast(x, 2), "broadcast from rank 2"),
        (lambda: hvd.alltoall(x, [2]), "1 entries for 2 ranks"),
        (lambda: hvd.alltoall(x, [3, -1]), "32-bit integers"),
        (lambda: hvd.alltoall(x, torch.tensor([1, 1])), "32-bit integers"),
        (lambda: hvd.broadcast_parameters(iter([x]), 0), "dictionary or a list"),
        (lambda: hvd.broadcast_optimizer_state(torch.optim.LBFGS([x]), 0), "LBFGS"),
        (lambda: hvd.SyncBatchNorm(2)(x[0]), "at least 2 dimensions"),
        (lambda: hvd.ProcessSet([0.5]), "made of ranks"),
        (lambda: hvd.init(comm=object()), "no MPI"),
        (lambda: hvd.init(comm=[1]), "use process sets"),
    ]:
        with pytest.raises(ValueError, match=words):
            use()
    with pytest.raises(hvd.HorovodInternalError, match="Average and Sum"):
        hvd.reducescatter(x, op=hvd.Max)


def test_wrong_arguments_are_refused(job):
    run(job, refusals)


def shared_state(rank):
    r = rank.rank
    assert hvd.allgather_object("x" * 9 * r) == ["", "x" * 9]
    first, second = (torch.full((2,), 3.0 * r + i, requires_grad=True) for i in (1, 2))
    hvd.broadcast_parameters([first, ("second", second), ("missing", None)], 1)
    assert (first.tolist(), second.tolist()) == ([4, 4], [5, 5])
    optimizer = torch.optim.SGD([{"params": [first]}, {"params": [second], "lr": 2 + r}], 1)
    optimizer.state[[first, second][r]].update(count=7 + r, sums=torch.arange(3) * r)
    hvd.broadcast_optimizer_state(optimizer, 1)
    assert [group["lr"] for group in optimizer.param_groups] == [1, 3]
    assert first not in optimizer.state and optimizer.state[second]["count"] == 8
    assert optimizer.state[second]["sums"].tolist() == [0, 1, 2]


def test_broadcasts_replace_all_state_also_numbers_and_later_groups(job):
    run(job, shared_state)


def batch_norms(rank):
    rows = [slice(0, 2), slice(2, 5)][rank.rank]
    for options in {"momentum": None, "eps": 0.5}, {"momentum": 0.25, "affine": False}:
        ours, theirs = hvd.SyncBatchNorm(3, **options), torch.nn.BatchNorm2d(3, **options)
        for seed, one in enumerate(theirs.parameters()):
            one.data = rand(seed, 9, 3)
        ours.load_state_dict(theirs.state_dict())
        for step in range(3):
            whole = (rand(0, step, 5, 3, 2, 2) + 1).requires_grad_()
            own, factors = whole.detach()[rows].requires_grad_(), rand(1, step, 5, 3, 2, 2)
            result, expected = ours.train(step < 2)(own), theirs.train(step < 2)(whole)
            result.backward(factors[rows])
            expected.backward(factors)
            torch.testing.assert_close((result, own.grad), (expected[rows], whole.grad[rows]))
        torch.testing.assert_close(ours.state_dict(), theirs.state_dict())
        sums = [hvd.allreduce(one.grad, op=hvd.Sum) for one in ours.parameters()]
        torch.testing.assert_close(sums, [one.grad for one in theirs.parameters()])


def test_batch_norm_is_that_of_pytorch_with_other_options_and_in_evaluation(job):
    run(job, batch_norms)


def timeline(rank, folder):
    os.environ["HOROVOD_TIMELINE"] = str(folder / f"{rank.rank}.json")
    hvd.init()
    for name in "aba":
        hvd.allreduce(torch.ones(1), name=name)
    with pytest.raises(hvd.HorovodInternalError):
        hvd.broadcast(torch.ones(1 + rank.rank), 0, "c")
    hvd.barrier()
    hvd.shutdown()


def test_the_timeline_of_rank_0_has_a_row_for_each_name(job, tmp_path):
    job(timeline, tmp_path, backend=None)
    assert os.listdir(tmp_path) == ["0.json"]
    events = json.loads((tmp_path / "0.json").read_text())[1:]
    rows = {one["tid"]: one["args"]["name"] for one in events if one["ph"] == "M"}
    spans = [(rows[e["tid"]], e["name"], e["args"]["ok"]) for e in events if e["ph"] == "X"]
    reduced = [(f"allreduce.{name}", "ALLREDUCE", True) for name in "aab"]
    assert sorted(spans) == [*reduced, ("broadcast.c", "BROADCAST", False)] and len(rows) == 3
