"""preset:lean on hosts with several ranks: one copy on a link, no patches, and no files."""

import logging
import warnings

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from linked_hosts import link_bytes, run_on_hosts
from small_models import Side, Sums, flat, mlp, pickled, sgd
from tersum.torch._attach import Options, attach, checkpoints
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

pytestmark = pytest.mark.long(on="gpus")

LEAN = "preset:lean"
KINDS = ["ddp", "fsdp2", "fsdp1"]


def wrap(side, net, kind):
    """Sharded models keep their weights after forward, so backward sends nothing but gradients."""
    if kind == "ddp":
        return side.ddp(net)
    if kind == "fsdp2":
        layers = [one for one in net.children() if isinstance(one, nn.Linear)]
        return side.shard(net, *layers, reshard_after_forward=False)
    warnings.filterwarnings("ignore", module="torch")  # of deprecation
    return FullyShardedDataParallel(
        net,
        sharding_strategy=ShardingStrategy.SHARD_GRAD_OP,
        auto_wrap_policy=ModuleWrapPolicy([nn.Linear]),
        device_id=side.device,
    )


def bytes_of_gradients(rank):
    """By kind: what the kernel and the rank have counted, and the size of the gradients."""
    side, results = Side(rank), {}
    for kind in KINDS:
        net = nn.Sequential(*(nn.Linear(768, 768) for _ in range(2))).bfloat16()
        size = sum(parameter.nbytes for parameter in net.parameters())
        model = wrap(side, net, kind)
        tt.compress(model, LEAN)
        for step in range(2):
            loss = model(side.random(step, 2, 768).bfloat16()).sum()
            loss.item()  # on a GPU the weights may still be under way
            dist.barrier()
            before = link_bytes(), tt.statistics(model)["link_sent_bytes"]
            dist.barrier()
            loss.backward()
            counted = tt.statistics(model)["link_sent_bytes"]
            dist.barrier()
            results[kind] = link_bytes() - before[0], counted - before[1], size
            dist.barrier()
    return results


@pytest.mark.long(but=["aabbccdd"])
@pytest.mark.parametrize("hosts", ["aaaabbbb", "aabbccdd"])
def test_a_link_carries_under_a_third_of_a_rings_bytes(device, hosts):
    ranks = run_on_hosts(bytes_of_gradients, hosts=hosts, device=device)
    count = len(set(hosts))
    for kind in KINDS:
        for host in set(hosts):
            own = [results[kind] for results, letter in zip(ranks, hosts) if letter == host]
            link, _, size = own[0]
            ring = size * (count - 1) / count * (2 if kind == "ddp" else 1)  # of hosts: the least
            assert link < ring / 3, (kind, link / ring)
            assert sum(counted for _, counted, _ in own) == pytest.approx(link, rel=0.15), kind


def counted_beside_gloo(rank):
    """The kernel's and the rank's counts of whole steps: with Gloo alone, and with preset:lean."""
    side, results = Side(rank), []
    for kind in "ddp", "fsdp2":
        links = []
        for spec in None, LEAN:
            model = wrap(side, nn.Sequential(nn.Linear(768, 768)), kind)
            if spec:
                tt.compress(model, spec)
            dist.barrier()
            before = link_bytes()
            dist.barrier()
            model(side.random(0, 2, 768)).sum().backward()
            counters = spec and tt.statistics(model)
            dist.barrier()
            links.append(link_bytes() - before)
        results.append((*links, counters))
    return results


def test_the_counters_of_a_link_are_those_of_a_ring(device):
    if device != "cpu":
        pytest.skip("is of Gloo")
    first, second, *_ = run_on_hosts(counted_beside_gloo, hosts="aabb", backend="gloo")
    for (_, link, one), (*_, other) in zip(first, second):
        assert one["link_sent_bytes"] + other["link_sent_bytes"] == pytest.approx(link, rel=0.1)
    ring, _, counters = first[0]  # Gloo's reduce-scatter is no ring
    assert 2 * counters["link_dense_bytes"] == pytest.approx(ring, rel=0.1)


def near_the_mean(rank, kind):
    side, gradients = Side(rank), []
    for spec in None, LEAN:
        torch.manual_seed(0)
        model = wrap(side, nn.Sequential(nn.Linear(48, 200), nn.Linear(200, 4)), kind)
        if spec:
            tt.compress(model, spec)
        side.loss(model, 0).backward()
        gradients.append(flat(parameter.grad for parameter in model.parameters()))
    exact, ours = gradients
    assert 0 < (ours - exact).norm() < 0.3 * exact.norm()


@pytest.mark.everyday
@pytest.mark.ci(on="gpus")
@pytest.mark.parametrize("kind", KINDS)
def test_uneven_hosts_get_the_mean_of_all_ranks(job, kind):
    job(near_the_mean, kind, hosts="abbb")


def error_of_a_step(rank, spec):
    """Returns the squared error of an all-reduce, its bytes on the link, and its result."""
    side = Side(rank)
    model = side.ddp(nn.Embedding(512, 128))
    reducer = tt.compress(model, spec)
    draws = torch.randn(rank.size, 512, 128, generator=torch.Generator().manual_seed(0))
    (model(torch.arange(512).to(rank.device)) * draws[rank.rank].to(rank.device)).sum().backward()
    result, sent = model.module.weight.grad.cpu(), reducer.statistics()["link_sent_bytes"]
    return float((result - draws.mean(0)).square().sum()), sent, result


def errors_by_width(rank):
    """The first step with error feedback has no residual yet, and encodes the sum again."""
    specs = *(f"lean:bits={bits}" for bits in range(1, 5)), "lean:bits=4+ef"
    return [error_of_a_step(rank, spec) for spec in specs]


@pytest.mark.ci(on="gpus")
@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_two_hosts_encode_no_sum_at_any_width(job, hosts):
    ranks = job(errors_by_width, hosts=hosts)
    errors, sent, results = zip(*ranks[0])
    assert all(wider < 0.5 * narrower for narrower, wider in zip(errors, errors[1:4]))
    assert errors[3] <= 0.6 * errors[4]
    assert sent[3] == pytest.approx(sent[4], rel=0.02)
    for other in ranks[1:]:
        assert all(torch.equal(result, its[2]) for result, its in zip(results, other))


def unused_rows(rank):
    side = Side(rank)
    model = side.ddp(nn.Embedding(500, 100))
    tt.compress(model, LEAN)
    rows = torch.arange(rank.rank, 500, 7, device=rank.device)
    (model(rows) * side.random(0, len(rows), 100)).sum().backward()
    is_used = model.module.weight.grad.cpu().ne(0).any(1)
    assert torch.equal(is_used, torch.arange(500) % 7 < rank.size)


@pytest.mark.ci(on="gpus")
def test_rows_that_no_rank_has_used_stay_zero(job):
    job(unused_rows, hosts="aabb")


def resume(rank, kind, folder):
    def start():
        model = wrap(side, mlp(), kind)
        optimizer = torch.optim.AdamW(model.parameters())
        return model, optimizer, attach(model, [optimizer], Options.of(compressor=LEAN))

    side, clip = Side(rank), nn.utils.clip_grad_norm_
    old, optimizer, attachment = start()
    side.train(old, optimizer, range(3))
    checkpoints.save_file(attachment, folder)
    new, new_optimizer, new_attachment = start()
    with torch.no_grad():
        for to, value in zip(new.parameters(), old.parameters()):
            to.copy_(value)
    new_optimizer.load_state_dict(pickled(optimizer.state_dict()))
    assert not checkpoints.read_files(new_attachment, folder)
    assert torch.equal(
        side.train(new, new_optimizer, range(3, 6)), side.train(old, optimizer, range(3, 6))
    )
    assert nn.utils.clip_grad_norm_ is clip and "clip_grad_norm_" not in vars(old)


@pytest.mark.long(but=["ddp"])
@pytest.mark.everyday
@pytest.mark.ci(on="gpus")
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_resumes_with_the_same_bits_without_files_or_patches(job, kind, tmp_path):
    job(resume, kind, tmp_path, hosts="aabb")
    assert not list(tmp_path.iterdir())


def load_that_of_rank_0(rank):
    side = Side(rank)
    old, new = side.ddp(mlp()), side.ddp(mlp())
    for model in old, new:
        tt.compress(model, LEAN)
    side.loss(old, 0).backward()
    states = [pickled(tt.state_dict(old))]
    dist.broadcast_object_list(states, 0)
    tt.load_state_dict(new, states[0])
    for model in old, new:
        model.zero_grad()
        side.loss(model, 1).backward()
    assert torch.equal(*(flat(p.grad for p in model.parameters()) for model in (old, new)))


@pytest.mark.ci(on="gpus")
def test_the_state_of_one_rank_serves_all(job):
    job(load_that_of_rank_0)


def change_the_compressor(rank):
    said, side = [], Side(rank)
    logging.getLogger("tersum.torch").addFilter(said.append)
    for spec in LEAN, "preset:small":
        old, new = side.ddp(mlp()), side.ddp(mlp())
        tt.compress(old, spec)
        tt.compress(new, LEAN)
        side.loss(old, 0).backward()
        assert not said
        tt.load_state_dict(new, tt.state_dict(old))
    return [record.getMessage() for record in said]


@pytest.mark.ci(on="gpus")
def test_residuals_that_lean_cannot_take_get_a_warning(job):
    (message,), others = job(change_the_compressor)
    assert "resumes without the saved residuals" in message and not others


def descend(rank, kind, states, steps):
    """Returns how far the weights have moved, and the state of all ranks."""
    side = Side(rank)
    model = side.ddp(Sums()) if kind == "ddp" else side.shard(Sums())
    optimizer = sgd(model, lr=1.0)
    tt.compress(model, "preset:small")
    if states is not None:
        tt.load_state_dict(model, states)
    for _ in range(steps):
        optimizer.zero_grad()
        model(*(side.random(0, 2, 4096) * (states is None))).backward()
        optimizer.step()
    return -flat(model.parameters()), pickled(tt.state_dict(model, all_ranks=True))


@pytest.mark.long(but=["abcd-aabb-ddp"])
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
@pytest.mark.parametrize("before, after", [("abcd", "aabb"), ("aabb", "aabb"), ("aabb", "abc")])
def test_residuals_move_between_ranks_and_hosts_whole(job, kind, before, after):
    first, states = job(descend, kind, None, 1, hosts=before)[0]
    rest, _ = job(descend, kind, states, 12, hosts=after)[0]
    draws = [torch.randn(8192, generator=torch.Generator().manual_seed(r)) for r in range(4)]
    assert rest.abs().max() > 0.01
    torch.testing.assert_close(first + rest, sum(draws) / 4, rtol=0, atol=1e-4)
