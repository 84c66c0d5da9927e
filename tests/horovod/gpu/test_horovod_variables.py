"""What TERSUM_SUM_COMPRESSOR and TERSUM_COMPRESSOR reach in horovod.torch."""

import pytest
import tersum
import tersum.horovod.torch as hvd
import torch
from horovod_support import Given, distributed, rand, run, train

pytestmark = pytest.mark.long


def is_lossy(result, exact):
    error = float((result.cpu() - exact).norm() / exact.norm())
    assert error < 1e-6 or 0.03 < error < 0.2, error
    return error > 1e-6


def sums(me):
    own, total = rand(me.rank, 0, 20_000).to(me.device), rand(0, 0, 20_000) + rand(1, 0, 20_000)
    assert is_lossy(hvd.allreduce(own, op=hvd.Sum), total)
    assert is_lossy(hvd.allreduce_(own.clone()), total / 2)
    assert is_lossy(hvd.reducescatter(own, op=hvd.Sum), total.chunk(2)[me.rank])
    large, *others = hvd.grouped_allreduce([own, own[:16_000], own[:16_000], own.double()])
    assert is_lossy(large, total / 2)
    assert not any(is_lossy(one, total[: len(one)] / 2) for one in others)

    leaf = own.clone().requires_grad_()
    with tersum.exact_sums():
        kept, handle = hvd.allreduce(leaf), hvd.allreduce_async_(own.clone())
        assert not is_lossy(hvd.reducescatter(own, op=hvd.Sum), total.chunk(2)[me.rank])
    kept.backward(own)
    for exact in kept.detach(), leaf.grad, hvd.synchronize(handle):
        assert not is_lossy(exact, total / 2)
    assert is_lossy(hvd.allreduce(own), total / 2)

    batches = [rand(rank, 1, 4, 20_000) for rank in range(2)]
    normalized = hvd.SyncBatchNorm(20_000).to(me.device)(batches[me.rank].to(me.device))
    expected = torch.nn.BatchNorm1d(20_000)(torch.cat(batches)).chunk(2)[me.rank]
    assert not is_lossy(normalized.detach(), expected.detach())

    model = Given(me.device, [(20_000,)])
    assert not is_lossy(train(model, distributed(model), me.rank, [0]), -total / 16)


def test_the_variable_for_sums_reaches_only_the_programs_large_ones(job):
    run(job, sums, hosts="ab", environment={"TERSUM_SUM_COMPRESSOR": "preset:lean"})


def share_of_bytes(me):
    for _ in range(2):
        model = Given(me.device, [(20_000,)])
        optimizer = distributed(model, compression=hvd.Compression.fp16)
        train(model, optimizer, me.rank, range(2))
    counters = optimizer.statistics()
    return counters["sent_bytes"] / counters["dense_bytes"]


def test_the_variable_for_gradients_overrules_fp16_with_one_line_unless_it_is_none(job, capfd):
    assert max(run(job, share_of_bytes, environment={"TERSUM_COMPRESSOR": "preset:lean"})) < 1 / 6
    assert capfd.readouterr().err.count("TERSUM_COMPRESSOR overrides") == 1
    assert 0.45 < run(job, share_of_bytes, environment={"TERSUM_COMPRESSOR": "none"})[0] < 0.55
    assert "TERSUM_COMPRESSOR overrides" not in capfd.readouterr().err
