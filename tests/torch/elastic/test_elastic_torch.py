"""tersum.torch.elastic(), with ranks that are killed, terminated, paused and replaced."""

import collections
import contextlib
import json
import os
import signal
import time

import pytest
import tersum.torch
import torch
from members import PATIENT, SECRET
from ports import free_port
from tersum._elastic.assigner import Assigner
from torch import nn

pytestmark = pytest.mark.long

SAMPLES, BATCH, EPOCHS = 41, 3, 4


def make(device, seed=0, muon=False):
    torch.manual_seed(seed)
    layers = [nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1)]
    model = nn.Sequential(*layers).to(device)
    model.unused = nn.Parameter(torch.ones(3, device=device))
    if muon:
        optimizer = tersum.torch.MuonAdamW(model, lr=0.01)
    else:
        optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=0.01)
    return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)


def loss_of(model, indices):
    inputs = torch.randn(SAMPLES, 32, generator=torch.Generator().manual_seed(1))[indices]
    inputs = inputs.to(model.unused.device)
    return (model(inputs)[:, 0] - inputs[:, 0]).square().mean()


def weights(model):
    return torch.cat([parameter.detach().flatten().cpu() for parameter in model.parameters()])


def wait_until(condition):
    deadline = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def replaced(rank, folder, port, method, muon=False):
    """Ranks 0 and 1 end in the first and the third pass. Ranks 3 and 4 come for them."""
    if rank.rank >= 3:
        wait_until((folder / f"ended{rank.rank - 3}").exists)
    model, optimizer, schedule = make(rank.device, rank.rank, muon)
    first = f"127.0.0.1:{port}"
    where = {"listen": first} if rank.rank == 0 else {"join": first}
    if rank.rank >= 3:
        where = {"join": (folder / "address2").read_text()}
    job = tersum.torch.elastic(model, optimizer, min_ranks=3, **where)
    (folder / f"address{rank.rank}").write_text(job.address)
    sync = None
    if method.startswith("sync "):
        sync = tersum.torch.sync(model, optimizer, method[5:])
    else:
        tersum.torch.compress(model, method, check_every=1)
    for _ in range(EPOCHS):
        for count, indices in enumerate(job.batches(range(SAMPLES), BATCH)):
            step = job.step
            if (rank.rank, job.epoch, count) in [(0, 0, 2), (1, 2, 1)]:
                (folder / f"ended{rank.rank}").touch()
                os.kill(os.getpid(), signal.SIGTERM if rank.rank else signal.SIGKILL)
            optimizer.zero_grad()
            loss_of(model, indices).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
            with (folder / f"steps{rank.rank}").open("a") as file:
                print(json.dumps([step, job.epoch, indices.tolist(), rank.rank]), file=file)
        schedule.step()
    if sync:
        sync.average()
    job.close()
    return weights(model), schedule.get_last_lr(), job.step


def terminable(rank, *arguments):
    try:
        return replaced(rank, *arguments)
    except SystemExit as end:
        return end.code


def run_replaced(job, folder, method, *more):
    """Returns the weights, and what the ranks have logged."""
    arguments = folder, free_port(), method, *more
    options = {"hosts": "abcde", "backend": None, "may_die": [0], "environment": PATIENT}
    killed, terminated, *rest = job(terminable, *arguments, **options)
    assert (killed, terminated) == (-signal.SIGKILL, 128 + signal.SIGTERM)
    for other in rest:
        assert torch.equal(other[0], rest[0][0])
        assert other[1:] == rest[0][1:]
    lines = [line for path in folder.glob("steps*") for line in path.read_text().splitlines()]
    return rest[0][0], sorted(map(json.loads, lines))


def visits(steps):
    return collections.Counter((epoch, i) for _, epoch, indices, _ in steps for i in indices)


@pytest.mark.everyday
@pytest.mark.long(on="gpus")
def test_it_trains_as_one_process_would_on_the_same_batches(job, tmp_path):
    result, steps = run_replaced(job, tmp_path, "none")
    assert visits(steps) == {(epoch, i): 1 for epoch in range(EPOCHS) for i in range(SAMPLES)}
    model, optimizer, schedule = make("cpu")
    for number in range(steps[-1][0] + 1):
        own = [step for step in steps if step[0] == number]
        while schedule.last_epoch < own[0][1]:
            schedule.step()
        optimizer.zero_grad()
        (sum(loss_of(model, step[2]) for step in own) / len(own)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
    torch.testing.assert_close(result, weights(model), atol=1e-4, rtol=1e-4)


def asks_first(rank, ports):
    if rank.rank == 0:
        os.environ["TERSUM_ELASTIC_MAY_FOUND"] = "1"
    model, optimizer, _ = make(rank.device, rank.rank)
    own, other = (f"127.0.0.1:{ports[index]}" for index in (rank.rank, 1 - rank.rank))
    job = tersum.torch.elastic(model, optimizer, min_ranks=2, listen=own, join=other)
    for indices in job.batches(range(SAMPLES), BATCH):
        optimizer.zero_grad()
        loss_of(model, indices).backward()
        optimizer.param_groups[0]["lr"] = 0
        optimizer.step()
    job.close()
    return weights(model)


def test_a_rank_that_founds_after_asking_gives_its_state(job):
    options = {"hosts": "ab", "backend": None, "environment": PATIENT}
    for result in job(asks_first, [free_port(), free_port()], **options):
        assert torch.equal(result, weights(make("cpu")[0]))


def loss_with(result):
    model = make("cpu")[0]
    nn.utils.vector_to_parameters(result, model.parameters())
    return loss_of(model, list(range(SAMPLES)))


@pytest.mark.parametrize(
    "spec", ["preset:small", "powersgd:rank=2+ef", "topk:ratio=0.2+ef21", "dgc:ratio=0.05"]
)
def test_replicas_stay_equal_with_compression(job, tmp_path, spec):
    result, _ = run_replaced(job, tmp_path, spec)
    assert loss_with(result) < 0.5 * loss_with(weights(make("cpu")[0]))


@pytest.mark.ci(only=["streaming-diloco:steps=4,fragments=2,delay=1,momentum=0.5"])
@pytest.mark.long(on="gpus", only=["preset:hundredth"])
@pytest.mark.parametrize(
    "method",
    [
        "streaming-diloco:steps=4,fragments=2,delay=1,momentum=0.5",
        "diloco:steps=2,warmup=7,momentum=0.5",
        "preset:hundredth",
        "preset:thousandth",
    ],
)
def test_sync_rounds_go_on(job, tmp_path, method):
    has_muon = method.startswith("preset")
    result, steps = run_replaced(job, tmp_path, f"sync {method}", has_muon)
    assert loss_with(result) < 0.95 * loss_with(weights(make("cpu")[0]))
    assert len(visits(steps)) == EPOCHS * SAMPLES
    # What the two that ended had done since their last round is done again.
    assert max(visits([step for step in steps if step[3] > 1]).values()) == 1


def like_a_fixed_group(rank, method, is_elastic):
    model, optimizer, _ = make(rank.device)
    batches = [[2 * step + rank.rank] for step in range(9)]
    if is_elastic:
        job = tersum.torch.elastic(model, optimizer, min_ranks=2)
    sync = tersum.torch.sync(model, optimizer, method)
    for indices in job.batches(range(18), 1, shuffle=False) if is_elastic else batches:
        optimizer.zero_grad()
        loss_of(model, indices).backward()
        optimizer.step()
    sync.average()
    if is_elastic:
        job.close()
    return weights(model)


def test_without_failures_sync_gives_the_bits_of_a_fixed_group(job):
    method = "streaming-diloco:steps=4,fragments=2,delay=1|qint:bits=4+ef"
    fixed = job(like_a_fixed_group, method, False, hosts="ab")
    for result in job(
        like_a_fixed_group, method, True, hosts="ab", backend=None, environment=SECRET
    ):
        assert torch.equal(result, fixed[0])


def paused(rank, folder, method):
    model, optimizer, schedule = make(rank.device, rank.rank)
    job = tersum.torch.elastic(model, optimizer, min_ranks=3)
    sync = method and tersum.torch.sync(model, optimizer, method)
    ranks = []
    for indices in job.batches(range(SAMPLES), BATCH, epochs=2):
        is_the_step = job.step == 3
        if is_the_step and rank.rank == 0:
            (folder / "pid").write_text(str(os.getpid()))
            os.kill(os.getpid(), signal.SIGSTOP)
        optimizer.zero_grad()
        loss_of(model, indices).backward()
        optimizer.step()
        schedule.step()
        ranks.append(job.rank)
        if is_the_step and rank.rank == 1:
            os.kill(int((folder / "pid").read_text()), signal.SIGCONT)
    if sync:
        sync.average()
    job.close()
    return weights(model), ranks


@pytest.mark.parametrize("method", ["", "diloco:steps=2"])
def test_a_rank_that_wakes_joins_anew(job, tmp_path, method):
    environment = {**PATIENT, "TERSUM_HEARTBEAT_TIMEOUT_MS": "4000"}
    results = job(paused, tmp_path, method, hosts="abc", backend=None, environment=environment)
    assert all(torch.equal(result[0], results[0][0]) for result in results)
    assert results[0][1][0] == 0
    assert results[0][1][-1] > 0


def short_of_samples(rank):
    model, optimizer, _ = make(rank.device, rank.rank)
    job = tersum.torch.elastic(model, optimizer, min_ranks=3)
    seen = []
    for indices in job.batches(range(4), 1, epochs=2, shuffle=False):
        optimizer.zero_grad()
        with job.no_sync():
            loss_of(model, indices).backward()
        loss_of(model, indices).backward()
        optimizer.step()
        seen += indices.tolist()
    counters = tersum.torch.statistics(model)
    job.close()
    return weights(model), seen, job.step, counters["steps"]


def test_ranks_of_a_launcher_meet_and_those_without_a_batch_catch_up(job):
    results = job(short_of_samples, hosts="abc", backend=None, environment=PATIENT)
    assert sorted(i for result in results for i in result[1]) == [0, 0, 1, 1, 2, 2, 3, 3]
    model, optimizer, _ = make("cpu")
    for indices in [[0, 1, 2], [3]] * 2:
        optimizer.zero_grad()
        (2 * loss_of(model, indices)).backward()
        optimizer.step()
    for result in results:
        torch.testing.assert_close(result[0], weights(model), atol=1e-4, rtol=1e-4)
        assert result[2:] == (4, 4)


def misuse(rank):
    @contextlib.contextmanager
    def refused(error, text):
        model, optimizer, _ = make(rank.device)
        job = tersum.torch.elastic(model, optimizer)
        with pytest.raises(error, match=text):
            yield model, optimizer, job
        job.close()

    with refused(RuntimeError, "no_sync") as (model, _, job):
        for indices in job.batches(range(4), 2):
            loss_of(model, indices).backward()
            loss_of(model, indices).backward()
    with refused(RuntimeError, "needs a backward pass") as (_, _, job):
        list(job.batches(range(4), 2))
    with refused(RuntimeError, "only inside a loop over") as (model, optimizer, _):
        tersum.torch.compress(model)
        optimizer.step()
    with refused(TypeError, "scaler=") as (model, _, _):
        tersum.torch.compress(model, scaler=object())
    with refused(ValueError, "momentum of 0.5 in place of the optimizer's") as (
        model,
        optimizer,
        _,
    ):
        tersum.torch.compress(model, "dgc:momentum=0.5", optimizer=optimizer)
    with refused(ValueError, "members of fully_shard") as (model, _, _):
        tersum.torch.compress(model, weights="delta")
    with refused(RuntimeError, "parameters were added") as (model, optimizer, job):
        later = optimizer.param_groups[0]["params"].pop()
        tersum.torch.sync(model, optimizer, "bsp")
        optimizer.add_param_group({"params": [later]})
        for _ in job.steps():
            optimizer.step()
    with refused(ValueError, "whole or not at all") as (model, optimizer, _):
        tersum.torch.overlap(optimizer, model)
    with refused(Exception, "fixed number of ranks") as (model, optimizer, _):
        tersum.torch.sync(model, optimizer, "dpsgd")
    with refused(ValueError, "by index") as (_, _, job):
        job.batches(iter([1]), 1)
    with refused(RuntimeError, "was frozen") as (model, _, job):
        model.unused.requires_grad_(False)
        tersum.torch.compress(model)
        model.unused.requires_grad_(True)
        next(job.batches(range(4), 2))


def test_misuse_is_refused(job):
    job(misuse, ranks=1, backend=None)


@pytest.mark.everyday
@pytest.mark.parametrize("ranks", [1, 2, 5])
@pytest.mark.parametrize("batch_size", [1, 4])
def test_the_assigner_gives_out_each_sample_once(ranks, batch_size):
    for samples in range(1, 50):
        members, counted = list(range(ranks + 1)), []
        assigners = {member: Assigner([(0, samples)]) for member in members}
        while assigners[1].left:
            batches = {own: assigners[own].assign(members, batch_size, own) for own in members}
            assert max(map(len, batches.values())) <= batch_size
            members = [member for member in members if member != 0]  # it dies in the first step
            for own in members:
                assigners[own].settle(members)
                counted += batches[own]
        assert sorted(counted) == list(range(samples))
