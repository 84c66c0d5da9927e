"""Compressed all-gathers and messages of tensors. On a GPU they give the bits of the CPU."""

import pytest
import torch
import torch.distributed as dist
from tersum.torch._compressed import (
    compressed_all_gather,
    compressed_bytes,
    compressed_receive,
    compressed_send,
    sent_bytes,
)
from tersum.torch._groups import backend_of

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

COUNT = 200_003  # several payloads and slices, and a short block at the end
CASES = [
    ("qint:bits=8", torch.float32),
    ("qint:bits=4,block=64", torch.bfloat16),
    ("qint:bits=4,block=64,rounding=stochastic", torch.float16),
    ("qint:bits=4+hadamard+lossless", torch.float32),
    ("topk:ratio=0.1", torch.float32),
]


def values(rank, dtype=torch.float32, count=COUNT):
    return torch.randn(count, generator=torch.Generator().manual_seed(rank)).to(dtype)


def gather_and_pass_on(me, device):
    """For each case what an all-gather in place has given, and a message from the rank before."""
    backend, results = backend_of(), []
    # Draws follow the numbers of calls, and a GPU's set-up makes some: so every job begins with it.
    one = torch.ones(1, device=me.device)
    compressed_all_gather(backend, one.repeat(me.size), one, "fp16").wait()
    device = device or me.device
    for spec, dtype in CASES:
        own = values(me.rank, dtype).to(device)
        gathered, received = own.new_zeros(me.size, COUNT), torch.zeros_like(own)
        gathered[me.rank] = own
        works = [
            compressed_all_gather(backend, gathered.view(-1), gathered[me.rank], spec),
            compressed_send(backend, own, (me.rank + 1) % me.size, spec),
            compressed_receive(backend, received, (me.rank - 1) % me.size, spec),
        ]
        for work in works:
            assert isinstance(work, dist.Work)
            work.wait()
        results.append((gathered.cpu(), received.cpu()))
    return results


@pytest.mark.everyday
def test_all_ranks_get_the_same_bits_near_the_inputs(job):
    ranks = job(gather_and_pass_on, None, hosts="ab")
    for case, (spec, dtype) in enumerate(CASES):
        sent = torch.stack([values(rank, dtype) for rank in range(2)]).float()
        limit = {"qint:bits=8": 0.01, "topk:ratio=0.1": 0.8}.get(spec, 0.2)
        for rank, results in enumerate(ranks):
            gathered, received = results[case]
            assert torch.equal(gathered, ranks[0][case][0]), spec
            assert 0 < (gathered.float() - sent).norm() / sent.norm() < limit, spec
            assert 0 < (received.float() - sent[1 - rank]).norm() / sent[1 - rank].norm() < limit


@pytest.mark.parametrize("hosts", ["aa", "ab"])
def test_gpus_get_the_bits_of_cpus(job, device, hosts):
    if device == "cpu":
        pytest.skip("needs a GPU")
    on_gpus, on_cpus = (job(gather_and_pass_on, where, hosts=hosts) for where in (None, "cpu"))
    for gpu, cpu in zip(on_gpus, on_cpus):
        for (spec, _), on_gpu, on_cpu in zip(CASES, gpu, cpu):
            assert all(map(torch.equal, on_gpu, on_cpu)), spec


def count_bytes(me):
    backend, own = backend_of(), values(me.rank).to(me.device)
    out = own.new_empty(me.size * COUNT)
    counted = []
    for spec in ("none", "qint:bits=8", "qint:bits=4,block=64"):
        before = sent_bytes(backend)
        compressed_all_gather(backend, out, own, spec).wait()
        assert torch.equal(out.cpu()[:COUNT], values(0)) == (spec == "none")
        counted.append((sent_bytes(backend) - before, compressed_bytes(spec, own)))
    return counted


def test_compressed_bytes_are_those_that_leave(job, device):
    backend = "gloo" if device == "cpu" else "tersum"
    for counted in job(count_bytes, hosts="ab", backend=backend):
        for (sent, said), bits in zip(counted, (32, 8 + 32 / 512, 4.5)):
            assert sent == pytest.approx(said, abs=16)  # a GPU's set-up
            assert said == pytest.approx(COUNT * bits / 8, rel=0.001)


def refuse(me):
    backend, own = backend_of(), values(me.rank, count=1000).to(me.device)
    out = own.new_zeros(2000)
    with pytest.raises(Exception, match="keeps error feedback"):
        compressed_all_gather(backend, out, own, "preset:small")
    with pytest.raises(ValueError, match="takes float32, bfloat16 and float16, not torch.int64"):
        compressed_all_gather(backend, out.long(), own.long(), "qint")
    with pytest.raises(ValueError, match="but needs 2000"):
        compressed_all_gather(backend, out[1:], own, "qint")
    with pytest.raises(ValueError, match="several rounds"):
        compressed_bytes("powersgd", own)
    with pytest.raises(Exception, match="the compressors differ"):
        compressed_all_gather(backend, out.cpu(), own.cpu(), f"qint:bits={4 + me.rank}").wait()
    own[7] = float("inf")
    compressed_all_gather(backend, out, own, "qint:block=64").wait()
    return out.cpu().isfinite()


def test_refusals_leave_the_group_usable_and_infinities_arrive(job):
    expected = torch.ones(2, 1000, dtype=torch.bool)
    expected[:, :64] = False
    for finite in job(refuse):
        assert torch.equal(finite, expected.flatten())
