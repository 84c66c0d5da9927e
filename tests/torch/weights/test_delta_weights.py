"""weights="delta": the bits of FSDP's own all-gather, in far fewer bytes between hosts."""

import functools
import gc
import os
import warnings
import weakref

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from linked_hosts import interface_bytes, link_bytes, run_on_hosts
from meshes import Net, loss_of, mesh_of, random, shard
from rank_processes import collect_until
from tersum.torch._counters import Counters, Hosts
from tersum.torch._weights.delta import Deltas, _Gathering
from torch import nn
from torch.distributed import fsdp
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision, MixedPrecisionPolicy
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.checkpoint import checkpoint

pytestmark = pytest.mark.long(on="gpus")

VARIABLE = "TERSUM_TORCH_WEIGHTS"


def fsdp2(rank, net, dtype=torch.bfloat16, shape=None, **options):
    mesh = mesh_of(rank.device.type, shape or (rank.size,))
    return shard(net.to(rank.device), mesh, mp_policy=MixedPrecisionPolicy(dtype), **options)


def fsdp1(rank, net, dtype=torch.bfloat16, **options):
    warnings.filterwarnings("ignore", module="torch")  # of deprecation and frozen parameters
    return FullyShardedDataParallel(
        net,
        auto_wrap_policy=ModuleWrapPolicy([nn.Linear]),
        mixed_precision=MixedPrecision(dtype, torch.float32, cast_forward_inputs=True),
        device_id=rank.device,
        use_orig_params=True,
        **options,
    )


def bits(tensor):
    return tensor.detach().cpu().contiguous().flatten().view(torch.uint8).clone()


def shards_of(model):
    with torch.no_grad():
        return [p.to_local() if hasattr(p, "to_local") else p.data for p in model.parameters()]


def seen_by_layers(rank, wrap, weights):
    """The weights with which the layers compute while a program does all sorts of things."""
    net, seen = Net(), []
    for layer in net.extra, net.first, net.second, net.last:
        layer.register_forward_hook(lambda one, *_: seen.extend(map(bits, (one.weight, one.bias))))
    model = wrap(rank, net)
    reducer = tt.compress(model, "none", weights=weights)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)

    def step(number, is_skipped=False):
        optimizer.zero_grad()
        loss_of(model, number).backward()
        if not is_skipped:
            optimizer.step()

    step(0)
    saved = {name: value.clone() for name, value in model.state_dict().items()}
    step(1)
    step(2, is_skipped=True)
    for change in -0.0, 0.0, float("nan"), 0.25:  # behind the back of version counters
        for one in shards_of(model):
            one.data.view(-1)[:3] = change
        with torch.no_grad():
            loss_of(model.eval(), 3)
        getattr(model, "reshard", lambda: None)()
    model.train().load_state_dict(saved)
    step(4)
    counters = reducer.statistics()
    reducer.close()
    step(5)
    assert reducer.statistics() == counters
    return torch.cat(seen), counters


def has_the_same_bits(rank, wraps):
    for wrap in wraps:
        right, dense = seen_by_layers(rank, wrap, "none")
        found, counters = seen_by_layers(rank, wrap, "delta")
        assert torch.equal(found, right)
        assert counters["dense_bytes"] == dense["dense_bytes"]
        saved = dense["link_sent_bytes"] - counters["link_sent_bytes"]
        assert saved > 0.2 * dense["link_sent_bytes"], (counters, dense)


@pytest.mark.everyday
@pytest.mark.ci(on="gpus")
def test_layers_get_the_bits_of_plain_fsdp(job):
    job(has_the_same_bits, [fsdp2, functools.partial(fsdp2, dtype=None), fsdp1], hosts="aab")


def fsdp1_stack(rank, weights, recomputes, options):
    """Returns the gradients of a few steps, in one of which a prefetched layer is left out."""
    torch.manual_seed(0)
    net, gradients = nn.Sequential(*(nn.Linear(67, 67) for _ in range(4))), []

    def forward(x, skips):
        for first, second in (net[0], net[1]), (net[2], nn.Identity() if skips else net[3]):
            pair = nn.Sequential(first, second)
            x = checkpoint(pair, x, use_reentrant=False) if recomputes else pair(x)
        return x.float().square().mean()

    net.forward = forward
    model = fsdp1(rank, net, **options)
    reducer = tt.compress(model, "none", weights=weights)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(4):
        optimizer.zero_grad()
        model(random(step, rank.rank, 67).to(rank.device, torch.bfloat16), step == 2).backward()
        gradients += [bits(one.grad) for one in model.parameters() if one.grad is not None]
        optimizer.step()
    with FullyShardedDataParallel.summon_full_params(model):
        gradients += map(bits, model.parameters())
    reducer.close()
    assert not any(one._forward_pre_hooks for one in model.modules())
    return torch.cat(gradients)


def fsdp1_waits_late(rank):
    for recomputes, options in (
        (False, {"forward_prefetch": True}),
        (True, {"forward_prefetch": True}),
        (True, {"backward_prefetch": fsdp.BackwardPrefetch.BACKWARD_POST}),
        (
            False,
            {"sharding_strategy": fsdp.ShardingStrategy.SHARD_GRAD_OP, "dtype": torch.bfloat16},
        ),
        (False, {"cpu_offload": fsdp.CPUOffload(rank.device.type != "cpu")}),
    ):
        right = fsdp1_stack(rank, "none", recomputes, options)
        assert torch.equal(fsdp1_stack(rank, "delta:share=gpu", recomputes, options), right), (
            options
        )
    in_flight, all_gather, wait = [0], Deltas.all_gather, _Gathering.wait
    Deltas.all_gather = lambda *given: in_flight.append(in_flight[-1] + 1) or all_gather(*given)
    _Gathering.wait = lambda self: in_flight.append(in_flight[-1] - 1) or wait(self)
    fsdp1_stack(rank, "delta", False, {})
    assert max(in_flight) == 3 and in_flight[-1] == 0


@pytest.mark.ci(on="gpus")
def test_fsdp1_keeps_prefetching_and_the_bits_of_plain_fsdp(job):
    job(fsdp1_waits_late, hosts="ab")


@pytest.mark.long
def test_replicas_and_smaller_groups_get_them_too(job):
    options = {"shape": (2, 2)}, {"reshard_after_forward": 2}
    job(replicas_and_smaller_groups, options, hosts="abab")


def replicas_and_smaller_groups(rank, options):
    for some in options:
        wrap = functools.partial(fsdp2, **some)
        (right, dense), (found, counters) = (
            seen_by_layers(rank, wrap, weights) for weights in ("none", "delta")
        )
        assert torch.equal(found, right)
        assert counters["link_sent_bytes"] < dense["link_sent_bytes"]


def frozen_weights(rank):
    os.environ[VARIABLE] = "delta"
    for wrap in fsdp2, fsdp1:
        net = Net(1200)
        for one in net.parameters():
            one.requires_grad = one.dim() == 1
        size = sum(2 * one.numel() for one in net.parameters())
        model = wrap(rank, net)
        reducer, optimizer = tt.compress(model, "none"), torch.optim.AdamW(model.parameters())
        sent = []
        for step in range(3):
            dist.barrier()
            sent.append((link_bytes(), interface_bytes(), reducer.statistics()["link_sent_bytes"]))
            dist.barrier()
            loss_of(model, step).backward()
            optimizer.step()
        (first, with_repeats, counted), (second, _, _) = torch.tensor(sent).diff(dim=0).tolist()
        dist.all_reduce(counted := torch.tensor(counted))
        assert 0.5 * size < counted / 2 < with_repeats
        assert first < 0.6 * size  # once for each host, not each rank
        assert second < 0.05 * size


def test_frozen_weights_cross_a_link_once():
    run_on_hosts(frozen_weights, hosts="aabb", backend="gloo")


def device_bytes(rank):
    gc.collect()
    return 0 if rank.device.type == "cpu" else torch.accelerator.memory_allocated()


def leaves_nothing(rank):
    loss_of(fsdp2(rank, Net()), 0).backward()  # PyTorch keeps the first model of a process alive
    net, calls, before = Net(400), [], device_bytes(rank)
    model = fsdp2(rank, net)
    model.set_modules_to_forward_prefetch([net.first, net.second])
    tt.compress(model, "preset:lean", weights="delta")
    all_gather = Deltas.all_gather
    Deltas.all_gather = lambda self, key, *rest: calls.append(key) or all_gather(self, key, *rest)
    net.extra.register_forward_hook(lambda *_: calls.append("computes"))
    loss_of(model, 0).backward()
    assert calls[:4] == ["root", "first", "second", "computes"]
    model.zero_grad()
    shards = sum(one.nbytes for one in shards_of(model))
    assert device_bytes(rank) - before < shards + 30_000  # the modules have 39 and 320 kB
    (deltas,) = [weakref.ref(one) for one in gc.get_objects() if type(one) is Deltas]
    del model, net
    assert collect_until(lambda: deltas() is None), "the copy of the weights has outlived its model"


@pytest.mark.ci(on="gpus")
def test_prefetching_works_and_nothing_stays_on_the_device(job):
    job(leaves_nothing, hosts="ab")


def any_tensors(rank):
    deltas = Deltas(dist.group.WORLD, Hosts(), Counters(), {"a": 64})

    def gather(key, dtype, count, step=0):
        parts = [(9 * random(step, r, count)).to(dtype) for r in range(rank.size)]
        output = torch.empty(rank.size * count, dtype=dtype, device=rank.device)
        deltas.all_gather(key, output, parts[rank.rank].to(rank.device)).wait()
        assert torch.equal(bits(output), bits(torch.cat(parts)))

    for dtype in torch.bfloat16, torch.bool, torch.float64, torch.complex64, torch.int8:
        for count in 1001, 1001, 0, 1:
            gather("a", dtype, count)
    gather("a", torch.float32, 500)
    with pytest.raises(dist.DistBackendError, match="the keys differ"):
        gather("ab"[rank.rank], torch.float32, 500, step=1)
    with torch.inference_mode():
        gather("a", torch.float32, 500, step=2)
    with pytest.raises(ValueError, match="but needs 16"):
        deltas.all_gather("a", torch.empty(3), torch.empty(2))
    deltas.close()


@pytest.mark.everyday
def test_any_tensor_travels_also_after_a_failed_call(job):
    job(any_tensors, hosts="ab")


def in_one_host(rank):
    for wrap in fsdp2, fsdp1:
        dense, found = (seen_by_layers(rank, wrap, one)[1] for one in ("none", "delta"))
        assert found == dense
    with pytest.raises(ValueError, match="leave it out for a DistributedDataParallel"):
        tt.compress(nn.parallel.DistributedDataParallel(Net()), weights="delta")


def test_one_host_keeps_the_all_gather_of_fsdp(job, device):
    if device != "cpu":
        pytest.skip("ranks that share a GPU are hosts of their own")
    job(in_one_host)
