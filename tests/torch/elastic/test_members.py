"""Members of several ranks, with DDP or fully_shard() inside."""

import collections
import json
import os
import signal
import time
import types

import pytest
import tersum
import tersum.torch as tt
import torch
from members import SAMPLES, Host, loss_of, run, sgd, shards, step, weights
from tersum._elastic.assigner import Assigner
from torch import nn

pytestmark = pytest.mark.long


def on_the_cpu():
    return Host.model(types.SimpleNamespace(device="cpu"), "plain")


def replaced(host, kind, folder):
    """A rank of the founder dies in the first pass, and the third member comes for it."""
    model = host.model(kind, seed=host.index)
    optimizer = sgd(model)
    while host.index == 2 and not (folder / "died").exists():
        time.sleep(0.02)
    if host.index == 2:
        job = tt.elastic(model, optimizer, min_ranks=4, join=(folder / "address1").read_text())
    else:
        job = host.elastic(model, optimizer, min_ranks=4)
    (folder / f"address{host.index}").write_text(job.address)
    tt.compress(model, "none", check_every=1)
    try:
        for indices in job.batches(range(SAMPLES - 3), 2, epochs=2):
            entry = [job.step, job.epoch, indices.tolist()]
            assert (job.rank, job.size) == (2 * job.member + host.rank, 2 * job.members)
            optimizer.zero_grad()
            loss = loss_of(model, indices)
            if (host.index, job.step) == (0, 2):
                (folder / "died").touch()
                if host.rank == 1:
                    os.kill(os.getpid(), signal.SIGKILL)
                while not (folder / "steps2-0").exists():  # as in a collective that never ends
                    time.sleep(0.02)
                os._exit(3)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
            with (folder / f"steps{host.index}-{host.rank}").open("a") as file:
                print(json.dumps(entry), file=file)
    finally:
        job.close()
    return weights(model)


@pytest.mark.ci(only=["fsdp"])
@pytest.mark.long(on="gpus")
@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
def test_they_train_as_one_process_would_on_the_same_batches(job, tmp_path, kind):
    stuck, killed, *results = run(job, replaced, kind, tmp_path, members=3, may_die=[0, 1])
    assert (stuck, killed) == (3, -signal.SIGKILL)
    lines = [line for path in tmp_path.glob("steps*") for line in path.read_text().splitlines()]
    steps = sorted(map(json.loads, lines))
    visits = collections.Counter((epoch, i) for _, epoch, indices in steps for i in indices)
    assert visits == {(epoch, i): 1 for epoch in range(2) for i in range(SAMPLES - 3)}
    model = on_the_cpu()
    optimizer = sgd(model)
    for number in range(steps[-1][0] + 1):
        own = [indices for index, _, indices in steps if index == number]
        optimizer.zero_grad()
        (sum(loss_of(model, indices) for indices in own) / len(own)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
    for result in results:
        assert torch.equal(result, results[0])
        torch.testing.assert_close(result, weights(model), atol=1e-4, rtol=1e-4)


def with_many_methods(host):
    results = []
    for kind, method in [
        ("fsdp", "preset:lean"),
        ("ddp", "preset:lean"),
        ("ddp", "powersgd:rank=2+ef"),
        ("fsdp", "topk:ratio=0.2+ef21"),
        ("ddp", "sync streaming-diloco:steps=4,fragments=2,delay=1,momentum=0.5|qint:bits=4+ef"),
    ]:
        model = host.model(kind, seed=host.index)
        optimizer = sgd(model)
        job = host.elastic(model, optimizer)
        is_sync = method.startswith("sync ")
        own = tt.sync(model, optimizer, method[5:]) if is_sync else tt.compress(model, method)
        for indices in job.batches(range(SAMPLES), 3, epochs=4):
            step(model, optimizer, indices)
        if is_sync:
            own.average()
        results.append((weights(model), own.statistics()))
        job.close()
    return results


def test_members_stay_equal_with_compression(job):
    options = {"TERSUM_COMPRESS_MIN_BYTES": "1024", "TERSUM_STATUS_PORT": "0"}
    first, *others = run(job, with_many_methods, environment=options)
    model, everything = on_the_cpu(), list(range(SAMPLES))
    before = loss_of(model, everything)
    for index, (result, counters) in enumerate(first):
        assert all(torch.equal(other[index][0], result) for other in others)
        assert counters["sent_bytes"] < 0.8 * counters["dense_bytes"]
        assert counters["dense_bytes"] < 0.55 * 16 * result.nbytes  # each rank sends its half
        nn.utils.vector_to_parameters(result, model.parameters())
        assert loss_of(model, everything) < 0.6 * before


def submits_own_memory(host):
    model = host.model("plain")
    optimizer = sgd(model)
    job = host.elastic(model, optimizer)
    tt.compress(model, "preset:lean")
    addresses, submit = [], job._native.submit
    job._native.submit = lambda *call: addresses.append(call[2]) or submit(*call)
    for _ in job.steps(2):
        addresses.clear()
        step(model, optimizer, [job.rank])
    job.close()
    return {one.grad.data_ptr() for one in model.parameters()} <= set(addresses)


@pytest.mark.long(on="gpus")
def test_gradients_stay_on_the_gpu(job):
    """The library gets the gradients' own memory, wherever that is."""
    assert run(job, submits_own_memory, ranks=1) == [True, True]


def terminated(host):
    """Only one rank gets the signal, twice. Its member hands its residuals over."""
    model = host.model("fsdp")
    optimizer = sgd(model)
    job = host.elastic(model, optimizer, min_ranks=2)
    tt.compress(model, "topk:ratio=0.1+ef")
    together = 0
    try:
        for _ in job.steps():
            together += job.members == 2
            if (host.index, host.rank, together) == (1, 1, 3):
                for _ in range(2):
                    os.kill(os.getpid(), signal.SIGTERM)
                    time.sleep(0.05)
            step(model, optimizer, [job.rank])
            if together and job.members == 1:
                break
    except SystemExit as end:
        return together, end.code
    job.close()
    return together, 0


def test_a_member_leaves_in_order_when_one_rank_is_terminated(job):
    results = run(job, terminated)
    assert results[2:] == [(3, 128 + signal.SIGTERM)] * 2
    assert results[:2] == [(4, 0)] * 2


def misuse(host):
    model = host.model("fsdp")
    optimizer = sgd(model)
    with pytest.raises(tersum.Error, match="leave grace out"):
        tt.elastic(model, optimizer, grace=1)
    job = host.elastic(model, optimizer)
    with pytest.raises(ValueError, match="each of a member's 2 ranks needs one"):
        job.batches(range(1), 1)
    with pytest.raises(ValueError, match="no clip="):
        tt.compress(model, clip=1)
    tt.compress(model)
    before = shards(model)
    if host.rank == 0:
        job.close()
    else:
        with pytest.raises(tersum.Error, match="left alone|leaves the elastic job whole"):
            job._native.begin_step()
    assert torch.equal(before, shards(model))


def test_misuse_is_refused(job):
    run(job, misuse, members=1, environment={"TERSUM_SHUTDOWN_TIMEOUT_MS": "500"})


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("batch_size", [1, 4])
def test_the_assigner_gives_all_ranks_of_a_member_a_sample_or_none(ranks, batch_size):
    for samples in range(ranks, 60):
        members, counted = [0, 1, 2], []
        assigners = {
            (own, rank): Assigner([(0, samples)]) for own in members for rank in range(ranks)
        }
        while assigners[1, 0].left:
            for own in members:
                batches = [
                    assigners[own, rank].assign(members, batch_size, own, rank, ranks)
                    for rank in range(ranks)
                ]
                assert len(set(map(bool, batches))) == 1
                assert max(map(len, batches)) <= batch_size + 1
                counted += sum(batches, []) if own else []
            members = [1, 2]  # the first one dies in the first step
            for assigner in assigners.values():
                assigner.settle(members)
        assert sorted(counted) == list(range(samples))
