"""What compress() and sync() offer on fixed members gives the same numbers in an elastic job."""

import contextlib
import warnings

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from members import PATIENT, SAMPLES, Host, loss_of, run, sgd, shards, step, weights
from ports import free_port
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

SMALL = {**PATIENT, "TERSUM_COMPRESS_MIN_BYTES": "1024"}
STEPS = 9


def trained(rank, method, port):
    """With clipping, a scaler, and an overflow on one rank. port: None for fixed members."""
    model, is_sync = Host.model(rank, "plain"), method.startswith("sync ")
    groups = [model[:1].parameters(), model[1:].parameters()] if is_sync else [model.parameters()]
    optimizers = [torch.optim.SGD(group, 0.05, momentum=0.9) for group in groups]
    batches = [[2 * number + rank.rank] for number in range(STEPS)]
    if port:
        where = {"join" if rank.rank else "listen": f"127.0.0.1:{port}"}
        job = tt.elastic(model, optimizers, min_ranks=2, **where)
    elif not is_sync:
        model = DistributedDataParallel(model)
    scaler = torch.amp.GradScaler(rank.device.type, 16.0, growth_interval=3)
    if is_sync:
        own = tt.sync(model, optimizers, method[5:])
    else:
        own = tt.compress(model, method, optimizer=optimizers, scaler=scaler)
    if port:
        batches = job.batches(range(2 * STEPS), 1, shuffle=False)
    for number, indices in enumerate(batches):
        model.zero_grad()
        factor = float("inf") if (rank.rank, number) == (1, 2) else 1
        scaler.scale(factor * loss_of(model, indices)).backward()
        for optimizer in optimizers:
            scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 2)
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
    if is_sync:
        own.average()
    own.close()
    return weights(model)


METHODS = [
    "dgc:ratio=0.05",
    "topk:ratio=0.02+ef+momentum=0.9",
    "sync diloco:steps=2,warmup=4",
    "sync postlocal:steps=2,warmup=5",
    "sync easgd:steps=2",
    "sync bsp|sign; 0.*=none",
]


def in_both_ways(rank, ports):
    return [[trained(rank, method, at) for at in (None, port)] for method, port in ports.items()]


def test_momentum_and_warm_ups_give_the_numbers_of_fixed_members(job):
    ports = {method: free_port() for method in METHODS}
    first, second = job(in_both_ways, ports, hosts="ab", environment=SMALL)
    for method, (fixed, elastic), (_, other) in zip(METHODS, first, second):
        assert torch.equal(elastic, other), method
        torch.testing.assert_close(elastic, fixed, msg=lambda text, m=method: f"{m}: {text}")


def clamped_in_hooks(host, kind):
    """Returns the weights with hooks that are registered before compress(), and after it."""

    def clamp(parameter):
        parameter.grad.clamp_(-0.01, 0.01)

    results = []
    for is_late in False, True:
        model = host.model(kind)
        job = host.elastic(model, optimizer := sgd(model))
        if is_late:
            tt.compress(model, "none")
        for parameter in model.parameters():
            parameter.register_post_accumulate_grad_hook(clamp)
        if not is_late:
            tt.compress(model, "none")
        for indices in job.batches(range(12), 1, shuffle=False):
            step(model, optimizer, indices)
        job.close()
        results.append(shards(model))
    return results


@pytest.mark.parametrize(("kind", "ranks"), [("plain", 1), ("fsdp", 2)])
def test_later_hooks_edit_the_local_gradient_before_it_is_sent(job, kind, ranks):
    for early, late in run(job, clamped_in_hooks, kind, ranks=ranks):
        assert torch.equal(early, late)


def short_of_samples(host):
    """Each pass has two batches for all members, and a third for one. Then the optimizer steps."""
    results = []
    for method in "", "sync bsp", "sync local:steps=100,warmup=6":
        model = host.model("plain")
        optimizer = sgd(model)
        job = host.elastic(model, optimizer)
        if method:
            tt.sync(model, optimizer, method[5:])
        for indices in job.batches(range(7), 1, epochs=2, shuffle=False):
            is_due = job.step % 3 == 2
            with contextlib.nullcontext() if is_due else job.no_sync():
                loss_of(model, indices).backward()
            if is_due:
                optimizer.step()
                optimizer.zero_grad()
        job.close()
        results.append(weights(model))
    model = host.model("plain")
    optimizer = sgd(model)
    for _ in range(2):
        optimizer.zero_grad()
        sum(loss_of(model, indices) for indices in ([0, 1, 2], [3, 4, 5], [6])).backward()
        optimizer.step()
    for result in results:
        torch.testing.assert_close(result, weights(model))
    return torch.stack(results)


def test_what_a_member_has_accumulated_counts_if_no_sample_is_left_for_it(job):
    first, *others = run(job, short_of_samples, members=3, ranks=1)
    assert all(torch.equal(other, first) for other in others)


def accumulating_with_momentum(host):
    """Each batch is exchanged, and adds to the averages of those before it."""
    losses = []
    for method in "none", "dgc:ratio=0.05":
        model = host.model("plain")
        optimizer = sgd(model, 0.005)
        job = host.elastic(model, optimizer)
        tt.compress(model, method, {"*.bias": "none"}, check_every=1)
        for indices in job.batches(range(SAMPLES), 6, epochs=20):
            loss_of(model, indices).backward()
            if job.step % 4 == 0:
                optimizer.step()
                optimizer.zero_grad()
        job.close()
        losses.append(loss_of(model, list(range(SAMPLES))).item())
    return losses


def test_a_compressor_with_momentum_takes_a_loop_that_accumulates(job):
    (dense, compressed), other = run(job, accumulating_with_momentum, ranks=1, environment=SMALL)
    assert other == [dense, compressed]
    assert compressed < 1.2 * dense


def gathering(host):
    """Both members have the same batches, on which each then trains as a fixed group."""
    results = {}
    for spec in "", "delta", "qint:bits=8":
        model = host.model("fsdp")
        optimizer = sgd(model)
        job = host.elastic(model, optimizer)
        reducer = tt.compress(model, "none", weights=spec)
        for _ in job.steps(4):
            step(model, optimizer, [host.rank, 2 + job.step])
        results[spec] = shards(model), reducer.statistics()
        job.close()
    model = host.model("fsdp")
    optimizer = sgd(model)
    tt.compress(model, "none", weights="qint:bits=8")
    for number in range(4):
        step(model, optimizer, [host.rank, 2 + number])
    dist.barrier()
    dense, delta, quantised = (result for result, _ in results.values())
    assert torch.equal(delta, dense) and not torch.equal(quantised, dense)
    torch.testing.assert_close(quantised, shards(model))
    for spec in "delta", "qint:bits=8":
        saved = results[spec][1]["dense_bytes"] - results[spec][1]["sent_bytes"]
        assert saved > results[""][1]["dense_bytes"] - results[""][1]["sent_bytes"], spec
    return quantised


def test_a_sharded_member_gathers_its_weights_as_a_fixed_group_does(job):
    results = run(job, gathering, hosts="abcd")
    assert torch.equal(torch.cat(results[:2]), torch.cat(results[2:]))


def with_adam(host):
    counts = []
    for method in "preset:lean", "topk:ratio=0.001+ef":
        model = host.model("plain")
        optimizer = torch.optim.Adam(model.parameters())
        job = host.elastic(model, optimizer)
        tt.compress(model, method, optimizer=optimizer)
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            for _ in job.steps(5):
                step(model, optimizer, [job.rank])
        job.close()
        counts.append(sum("Adam learns more slowly" in str(one.message) for one in said))
    return counts


def test_adam_gets_a_warning_if_too_little_is_sent(job):
    assert run(job, with_adam, ranks=1, environment=SMALL) == [[0, 1], [0, 0]]


def with_momenta(host):
    def trained(is_given):
        model = host.model("plain")
        optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.9)
        job = host.elastic(model, optimizer)
        tt.compress(model, "preset:tiny", optimizer=optimizer if is_given else None)
        for _ in job.steps(4):
            step(model, optimizer, [job.rank])
        job.close()
        return weights(model)

    assert torch.equal(trained(True), trained(False))
    for method, remedy in ("bsp|dgc", "momentum=0"), ("diloco|dgc", "outer=sgd"):
        model = host.model("plain")
        optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.9)
        job = host.elastic(model, optimizer)
        with pytest.raises((ValueError, dist.DistBackendError), match=remedy):
            tt.sync(model, optimizer, method)
        job.close()


def test_momentum_is_neither_taken_over_nor_applied_twice(job):
    run(job, with_momenta, ranks=1, environment=SMALL)


def with_batch_norm(host):
    model = nn.Sequential(nn.BatchNorm1d(3, momentum=1)).to(host.device)
    model.register_buffer("mask", torch.tensor([0.1, -torch.inf], device=host.device))
    optimizer = sgd(model)
    job = host.elastic(model, optimizer)
    rounds = tt.sync(model, optimizer, "local:steps=2")
    for _ in job.steps(3):
        for _ in range(1 + job.rank):
            model(torch.full((2, 3), float(job.rank), device=host.device)).sum().backward()
        optimizer.step()
    rounds.average()
    job.close()
    return [one.tolist() for one in model.buffers()]


def test_average_takes_the_buffers_too(job):
    expected = [torch.tensor([0.1, -torch.inf]).tolist(), [1] * 3, [0] * 3, 3]
    assert run(job, with_batch_norm, members=3, ranks=1) == [expected] * 3
