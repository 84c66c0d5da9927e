"""Compressed all-reduces: those behind tersum.torchft, and TERSUM_SUM_COMPRESSOR in the backend."""

from types import SimpleNamespace

import pytest
import tersum
import torch
import torch.distributed as dist
from tersum.torch import _groups, _replicas
from tersum.torch._compressed import compressed_all_reduce
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.modules import _functions

pytestmark = pytest.mark.long(on="gpus")

COUNT = 20_003


def values(rank, count=COUNT):
    return torch.randn(count, generator=torch.Generator().manual_seed(rank))


def error_of(result, exact):
    return float((result.float().cpu() - exact).norm() / exact.norm())


def reduce_many_kinds(me):
    group = _groups.backend_of().split()
    own, total = values(me.rank).to(me.device), sum(map(values, range(me.size)))

    def reduced(tensor, op="sum"):
        compressed_all_reduce(group, tensor, op, "preset:lean").wait()
        return tensor.cpu()

    repeats = [reduced(own.clone())]
    dense = 2 * (me.size - 1) / me.size * own.nbytes
    assert dense / 8 < group.sent_bytes < dense / 7
    results = [reduced(own.to(dtype)) for dtype in (torch.bfloat16, torch.float16)]
    results.append(reduced(own.clone(), "average") * me.size)
    wide = torch.stack([own, own], 1)
    results.append(reduced(wide[:, 0]))
    assert torch.equal(wide[:, 1], own)
    with torch.inference_mode():
        strided = torch.stack([own, own], 1)[:, 1]
    results.append(reduced(strided).clone())

    # Each size comes twice, and all are in flight at once.
    parts = [own[: COUNT - 1000 * (index // 2)].clone() for index in range(12)]
    for work in [compressed_all_reduce(group, part, "sum", "preset:lean") for part in parts][::-1]:
        work.wait()
    results += [part.cpu() for part in parts]
    repeats += [reduced(own.clone()), *results[5:7]]

    assert all(0.05 < error_of(one, total[: len(one)]) < 0.2 for one in results + repeats)
    noise = torch.corrcoef(torch.stack(repeats) - total)
    assert (noise - torch.eye(len(repeats))).abs().max() < 0.05, "random draws have repeated"
    dist.barrier()

    if me.rank == 0:
        work = compressed_all_reduce(group, own, "sum", "preset:lean")
        group.close()
        with pytest.raises(dist.DistBackendError):
            work.wait()
    dist.barrier()
    if me.rank != 0:
        with pytest.raises(dist.DistBackendError, match="rank 0"):
            reduced(own)
    dist.barrier()
    return results + repeats


@pytest.mark.long(but=["abc"])
@pytest.mark.parametrize("hosts", ["abc", "aa"])
def test_any_tensors_give_all_ranks_the_same_bits_with_new_draws(job, hosts, capfd):
    first, *others = job(reduce_many_kinds, hosts=hosts)
    assert all(torch.equal(a, b) for other in others for a, b in zip(first, other))
    assert "no GPU kernels" not in capfd.readouterr().err


def sums_of_batch_norm(me):
    """Returns what SyncBatchNorm's backward pass makes of values(). CPUs lack its two kernels."""
    own = values(me.rank).to(me.device)
    torch.batch_norm_backward_reduce = lambda *_: (own, own, None, None)
    torch.batch_norm_backward_elemt = lambda *arguments: arguments[5]
    context = SimpleNamespace(
        saved_tensors=(own, None, own, own, own),
        process_group=dist.group.WORLD,
        needs_input_grad=(True, False, False),
    )
    return _functions.SyncBatchNorm.backward(context, own)[0]


def sum_under_the_variable(me):
    total, own = values(0) + values(1), values(me.rank).to(me.device)
    dist.all_reduce(lossy := own.clone())
    assert 0.03 < error_of(lossy, total) < 0.2
    dist.reduce_scatter(part := torch.empty_like(own), [own, own])
    assert 0.03 < error_of(part, total) < 0.2

    dist.all_reduce(wide := own.double())
    dist.all_reduce(small := own[:16_000].clone())
    _groups.all_reduce(_groups.backend_of(), of_tersum := own.clone())
    with tersum.exact_sums():
        dist.all_reduce(kept := own.clone())
    for exact in wide, small, of_tersum, kept, sums_of_batch_norm(me):
        assert torch.equal(exact.float().cpu(), total[: len(exact)])
    _replicas.make_equal(_groups.backend_of().split(), {"weight": own}, average=True)
    assert torch.equal(own.cpu(), total / 2)
    return lossy.cpu()


def test_the_variable_reaches_the_programs_large_sums_and_none_of_tersums(job):
    environment = {"TERSUM_SUM_COMPRESSOR": "preset:lean"}
    assert torch.equal(*job(sum_under_the_variable, hosts="ab", environment=environment))


def average_weights(me):
    first, second = (torch.nn.Parameter(values(me.rank).to(me.device)) for _ in range(2))
    average_parameters(iter([first]), None)  # It was imported before the backend was made.
    second.grad = torch.zeros_like(second)
    PeriodicModelAverager(period=2).average_parameters([second])
    for weight in first, second:
        assert torch.equal(weight.detach().cpu(), values(0) / 2 + values(1) / 2)
    dist.all_reduce(lossy := values(me.rank).to(me.device))
    assert error_of(lossy, values(0) + values(1)) > 0.03


def test_pytorchs_averages_of_weights_stay_exact_under_the_variable(job):
    job(average_weights, hosts="ab", environment={"TERSUM_SUM_COMPRESSOR": "preset:lean"})
