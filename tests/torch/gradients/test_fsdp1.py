"""compress() for FullyShardedDataParallel."""

import gc
import warnings
import weakref

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from linked_hosts import link_bytes, run_on_hosts
from rank_processes import has_own_backend
from small_models import Side, Sums, flat, mlp, pickled, sgd
from torch import nn
from torch.distributed.algorithms._comm_hooks.default_hooks import allreduce_hook
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision, ShardingStrategy
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

pytestmark = pytest.mark.long(on="gpus")

TOP_K = "topk:ratio=0.25+ef"


def wrap(side, net, strategy="FULL_SHARD", spec=None, groups=None, **options):
    warnings.filterwarnings("ignore", module="torch")  # of deprecation and frozen parameters
    model = FullyShardedDataParallel(
        net,
        process_group=groups or side.group,
        sharding_strategy=ShardingStrategy[strategy],
        auto_wrap_policy=ModuleWrapPolicy([nn.Linear]),
        device_id=side.device,
        **options,
    )
    if spec is not None and side.is_ours:
        tersum.torch.compress(model, spec)
    return model


def whole(model):
    with FullyShardedDataParallel.summon_full_params(model):
        return flat(model.parameters())


def train(side, model, steps, longest=0.2):
    optimizer = sgd(model)
    for step in steps:
        optimizer.zero_grad()
        with model.no_sync():
            side.loss(model, 100 + step).backward()
        for more in range(2):
            side.loss(model, 2 * step + more).backward()
        model.clip_grad_norm_(longest)
        optimizer.step()
    return whole(model)


def descend(side, model, gradients, longest=None):
    """The sum of what arrives of these gradients of Sums."""
    optimizer = sgd(model, lr=1.0)
    for gradient in gradients:
        optimizer.zero_grad()
        model(*gradient.to(side.device).chunk(2)).backward()
        if longest is not None:
            model.clip_grad_norm_(longest)
        optimizer.step()
    return -whole(model)


def noise(seed):
    return torch.randn(8192, generator=torch.Generator().manual_seed(seed)) / 90  # of length 1


def hybrid_groups(rank, backend=None):
    shards = [dist.new_group([r, r + 1], backend=backend) for r in (0, 2)]
    replicas = [dist.new_group([r, r + 2], backend=backend) for r in (0, 1)]
    return shards[rank.rank // 2], replicas[rank.rank % 2]


def like_gloo(rank):
    half = MixedPrecision(param_dtype=torch.bfloat16)
    cases = [
        ("FULL_SHARD", {}),
        ("FULL_SHARD", {"use_orig_params": True, "mixed_precision": half}),
        ("SHARD_GRAD_OP", {"use_orig_params": True}),
        ("SHARD_GRAD_OP", {"mixed_precision": MixedPrecision(reduce_dtype=torch.float16)}),
        ("NO_SHARD", {"mixed_precision": half}),
        ("NO_SHARD", {"use_orig_params": True}),
    ]
    for strategy, options in cases:
        results = []
        for side in Side(rank, False), Side(rank):
            net = mlp()
            net[0].requires_grad_(False)
            net[2].bias.requires_grad_("use_orig_params" not in options)
            model = wrap(side, net, strategy, "none", **options)
            train(side, model, range(2))
            model.requires_grad_(True)
            results.append(train(side, model, range(2, 4)))
        assert torch.equal(*results), (strategy, options)
        assert tersum.torch.statistics(model)["steps"] == 8


@pytest.mark.everyday
def test_lossless_gradients_give_the_bits_of_gloo(job):
    job(like_gloo)


def resumed(rank):
    side = Side(rank)
    for strategy in "FULL_SHARD", "NO_SHARD":
        first, second, third = (wrap(side, mlp(), strategy, "preset:small") for _ in range(3))
        train(side, first, range(3))
        weights, state = pickled([first.state_dict(), tersum.torch.state_dict(first)])
        (fresh,), (saved,) = (
            one["exchange"].values() for one in (tersum.torch.state_dict(second), state)
        )
        assert {k: v.shape for k, v in fresh.items()} == {k: v.shape for k, v in saved.items()}
        right = train(side, first, range(3, 6))
        tersum.torch.load_state_dict(second, state)
        for model in second, third:
            model.load_state_dict(weights)
        assert torch.equal(train(side, second, range(3, 6)), right)
        assert not torch.equal(train(side, third, range(3, 6)), right)


@pytest.mark.long
def test_a_resumed_run_has_the_bits_of_an_uninterrupted_one(job):
    job(resumed)


def leave_residuals(rank):
    side = Side(rank)
    model = wrap(side, Sums(), spec=TOP_K)
    arrived = descend(side, model, [noise(rank.rank)])
    own = tersum.torch.state_dict(model)
    if rank.size > 1:
        with pytest.raises(ValueError, match="all_ranks=True"):
            tersum.torch.load_state_dict(wrap(side, Sums(), spec=TOP_K), shifted(own))
    return arrived, tersum.torch.state_dict(model, all_ranks=True)


def shifted(state):
    """As if the parameters had been cut elsewhere."""
    ((key, parts),) = state["exchange"].items()
    layout = bytes(parts["root:pieces"].tolist()).replace(b"4096", b"4095")
    return {"exchange": {key: {**parts, "root:pieces": torch.tensor(list(layout)).byte()}}}


def take_residuals(rank, state):
    side, results = Side(rank), []
    for strategy, groups in ("FULL_SHARD", None), ("HYBRID_SHARD", hybrid_groups(rank)):
        model = wrap(side, Sums(), strategy, TOP_K, groups)
        tersum.torch.load_state_dict(model, state)
        assert tersum.torch._compress.reducer_of(model).step == 1
        state = tersum.torch.state_dict(model, all_ranks=True)
        results.append(descend(side, model, [0 * noise(0)] * 8))
    model = wrap(side, Sums(), spec=TOP_K)
    tersum.torch.load_state_dict(model, state)
    return [*results, descend(side, model, [0 * noise(0)] * 8)]


@pytest.mark.long(but=["1"])
@pytest.mark.parametrize("ranks", [1, 2])
def test_other_ranks_and_strategies_deliver_what_was_left_over(job, ranks):
    arrived, state = job(leave_residuals, ranks=ranks, device="cpu")[0]
    owed = sum(map(noise, range(ranks))) / ranks - arrived
    assert owed.norm() > 0.3
    for rest in job(take_residuals, state, ranks=4, device="cpu")[0]:
        torch.testing.assert_close(rest, owed, rtol=0, atol=1e-7)


def clipped_and_scaled(rank):
    side, direction = Side(rank), noise(0).sign() / 8192**0.5
    model = wrap(side, Sums(), spec="topk:ratio=0.1+ef")
    assert descend(side, model, [0.9 * direction] * 50, 1.0) @ direction > 0.88 * 45

    gradients = [noise(10 * step + rank.rank) * (1e4 if step == 3 else 0.5) for step in range(10)]
    plain, ours = (
        descend(side, wrap(side, Sums(), spec=spec), gradients, 1.0)
        for spec in (None, "preset:small")
    )
    assert (ours - plain).norm() < 0.15 * plain.norm()

    class Scaler:
        scale = 4.0

        def get_scale(self):
            return self.scale

    model, scaler = wrap(side, Sums()), Scaler()
    tersum.torch.compress(model, TOP_K, {"b": "none"}, scaler=scaler)
    first = descend(side, model, [4 * noise(0)])
    assert torch.equal(first[4096:], 4 * noise(0)[4096:]) and (first[:4096] == 0).sum() > 3000
    scaler.scale = 16.0
    rest = descend(side, model, [0 * noise(0)] * 4) - first
    torch.testing.assert_close(first / 4 + rest / 16, noise(0), rtol=0, atol=1e-7)


@pytest.mark.everyday
def test_error_feedback_survives_clipping_and_loss_scales(job):
    job(clipped_and_scaled)


def refusals(rank):
    side = Side(rank)
    model = wrap(side, mlp())
    with pytest.raises(ValueError, match="takes no clip="):
        tersum.torch.compress(model, clip=1.0)
    with pytest.raises(ValueError, match=r"fully_shard\(\): a Fully.* takes .delta"):
        tersum.torch.compress(model, weights="qint:bits=8")
    with pytest.raises(ValueError, match='weights="nonsense"'):
        tersum.torch.compress(side.shard(mlp()), weights="nonsense")
    with pytest.raises(ValueError, match="applies momentum"):
        tersum.torch.compress(model, "none", {"2.*": "topk:ratio=0.01+ef+momentum=0.9"})
    train(side, model, range(1))
    with pytest.raises(ValueError, match="for the outermost"):
        tersum.torch.compress(model.module[0])
    tersum.torch.compress(nn.Sequential(model), "none")  # after a step, and through a wrapper
    train(side, model, range(1))
    assert tersum.torch.statistics(model)["steps"] == 2
    with pytest.raises(ValueError, match="not saved for a FullyShardedDataParallel"):
        tersum.torch.load_state_dict(model, {"exchange": {"": torch.zeros(1)}})
    hooked = wrap(side, mlp(), "NO_SHARD")
    hooked.register_comm_hook(None, allreduce_hook)
    with pytest.raises(ValueError, match="leave register_comm_hook"):
        tersum.torch.compress(hooked)
    gone = weakref.ref(model := wrap(side, mlp(), spec="none"))
    del model
    gc.collect()
    assert gone() is None


def test_refusals_leave_the_model_as_it_was(job):
    job(refusals)


def traffic(rank, strategies):
    side, results = Side(rank), {}
    groups = hybrid_groups(rank) if rank.size == 4 else None
    for strategy in strategies:
        for spec in None, "none", "preset:small":
            torch.manual_seed(0)
            net = nn.Sequential(nn.Linear(48, 640), nn.Linear(640, 640), nn.Linear(640, 4))
            model = wrap(side, net, strategy, spec, groups)
            dist.barrier()
            before = link_bytes()
            dist.barrier()
            for step in range(3):
                side.loss(model, step).backward()
            dist.barrier()
            link, counters = link_bytes() - before, spec and tersum.torch.statistics(model)
            results[strategy, spec] = link, counters, flat(p.grad for p in model.parameters())
    return results


def test_the_link_carries_a_sixth_of_the_gradients_and_the_counters_say_so():
    strategies = ["FULL_SHARD", "SHARD_GRAD_OP", "NO_SHARD"]
    for results in run_on_hosts(traffic, strategies):
        for strategy in strategies:
            dense, _, _ = results[strategy, None]
            link, counters, _ = results[strategy, "preset:small"]
            assert counters["sent_bytes"] == pytest.approx(link, rel=0.05)
            if has_own_backend():  # Gloo sends more than a ring.
                assert counters["dense_bytes"] == pytest.approx(dense, rel=0.05)
            assert link - counters["bypassed_bytes"] < (dense - counters["bypassed_bytes"]) / 6


@pytest.mark.long
def test_hybrid_strategies_compress_the_link_between_replicas():
    strategies = ["HYBRID_SHARD", "_HYBRID_SHARD_ZERO2"]
    ranks = run_on_hosts(traffic, strategies, hosts="aabb", backend="gloo")
    for strategy in strategies:
        dense, _, right = ranks[0][strategy, None]
        assert torch.equal(ranks[0][strategy, "none"][2], right)
        links, counters, gradients = zip(*(one[strategy, "preset:small"] for one in ranks))
        compressed = sum(one["sent_bytes"] - one["bypassed_bytes"] for one in counters[:2])
        assert compressed == pytest.approx(links[0], rel=0.05)
        assert links[0] < dense / 6
        assert torch.equal(gradients[0], gradients[2])
        assert (gradients[0] - right).norm() < 0.1 * right.norm()
