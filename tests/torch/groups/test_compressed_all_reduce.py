"""The compressed all-reduce behind tersum.torchft, which needs no torchft."""

import pytest
import torch
import torch.distributed as dist
from tersum.torch._compressed import all_reduce
from tersum.torch._groups import backend_of

pytestmark = pytest.mark.on_gpus

COUNT = 20_003


def values(rank, count=COUNT):
    return torch.randn(count, generator=torch.Generator().manual_seed(rank))


def error_of(result, exact):
    return float((result.float().cpu() - exact).norm() / exact.norm())


def reduce_many_kinds(me):
    all_reduce.MOST_EXCHANGES = 4
    reducer = all_reduce.CompressedAllReduce(backend_of().communicator, "preset:lean", "salt")
    own, total = values(me.rank).to(me.device), sum(map(values, range(me.size)))

    def reduced(tensor, sums=True):
        reducer.start(tensor, sums).wait()
        return tensor.cpu()

    repeats = [reduced(own.clone())]
    dense = 2 * (me.size - 1) / me.size * own.nbytes
    assert dense / 8 < reducer.sent_bytes() < dense / 7
    results = [reduced(own.to(dtype)) for dtype in (torch.bfloat16, torch.float16)]
    results.append(reduced(own.clone(), sums=False) * me.size)
    wide = torch.stack([own, own], 1)
    results.append(reduced(wide[:, 0]))
    assert torch.equal(wide[:, 1], own)
    with torch.inference_mode():
        strided = torch.stack([own, own], 1)[:, 1]
    results.append(reduced(strided).clone())

    # More sizes than exchanges, each of them twice, and all in flight at once.
    parts = [own[: COUNT - 1000 * (index // 2)].clone() for index in range(12)]
    for work in [reducer.start(part, True) for part in parts][::-1]:
        work.wait()
    results += [part.cpu() for part in parts]
    assert len(reducer._exchanges) == 4
    repeats += [reduced(own.clone()), *results[5:7]]
    other = all_reduce.CompressedAllReduce(backend_of().communicator, "preset:lean", "other")
    other.start(again := own.clone(), True).wait()
    repeats.append(again.cpu())

    assert all(0.05 < error_of(one, total[: len(one)]) < 0.2 for one in results + repeats)
    noise = torch.corrcoef(torch.stack(repeats) - total)
    assert (noise - torch.eye(len(repeats))).abs().max() < 0.05, "random draws have repeated"
    sent = reducer.sent_bytes()
    dist.barrier()

    if me.rank == 0:
        work = reducer.start(own, True)
        reducer.close()
        for fails in work.wait, lambda: reducer.start(own, True):
            with pytest.raises(dist.DistBackendError):
                fails()
    dist.barrier()
    if me.rank != 0:
        with pytest.raises(dist.DistBackendError, match="rank 0"):
            reducer.start(own, True).wait()
    assert reducer.sent_bytes() >= sent > 15 * dense / 8
    dist.barrier()
    return results + repeats


@pytest.mark.parametrize("hosts", ["abc", "aa"])
def test_any_tensors_give_all_ranks_the_same_bits_with_new_draws(job, hosts, capfd):
    first, *others = job(reduce_many_kinds, hosts=hosts)
    assert all(torch.equal(a, b) for other in others for a, b in zip(first, other))
    assert "no GPU form" not in capfd.readouterr().err
