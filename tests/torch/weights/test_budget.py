"""A model's budget changes where its gradients wait, and no bit of its results."""

import contextlib
import math
import warnings
from unittest import mock

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import Net, loss_of, mesh_of, shard
from small_models import sgd
from tersum._tensors import add_rounded
from tersum.torch._budget import USUAL, Budget, budgets
from tersum.torch._gradients.pieces import PieceSums
from tersum.torch._gradients.window import Window
from torch.distributed import fsdp

pytestmark = pytest.mark.long(on="gpus")

WIDTH = 257
LARGEST = 4 * WIDTH * (WIDTH + 1)  # the bytes of the second layer's gradient
# The largest gradient fits; only a rank's part of it fits; nothing fits.
SMALL = [Budget(part * LARGEST, 0, 16 << 10, 64 << 10) for part in (1.1, 0.6, 0)]


def wrapped(rank, kind):
    net = Net(WIDTH).to(rank.device)
    shape = (2, rank.size // 2) if kind in ("hsdp", "hybrid") else (rank.size,)
    mesh = mesh_of(rank.device.type, shape)
    if kind in ("fsdp2", "hsdp"):
        return shard(net, mesh)
    warnings.filterwarnings("ignore", module="torch")  # of its deprecation
    return fsdp.FullyShardedDataParallel(
        net,
        auto_wrap_policy=fsdp.wrap.CustomPolicy(lambda one: one in (net.first, net.second)),
        sharding_strategy=fsdp.ShardingStrategy[
            "FULL_SHARD" if kind == "fsdp1" else "HYBRID_SHARD"
        ],
        device_mesh=mesh,
        device_id=rank.device,
        use_orig_params=True,
    )


def micro_batch(model, is_early):
    if isinstance(model, fsdp.FullyShardedDataParallel):
        return model.no_sync() if is_early else contextlib.nullcontext()
    model.set_requires_gradient_sync(not is_early)
    return contextlib.nullcontext()


def trained(rank, kind, spec, accumulation, budget):
    """Returns this rank's weights. It checks the windows whenever they have made room."""
    model, fit = wrapped(rank, kind), Window.fit
    budgets[model] = budget
    reducer, optimizer = tt.compress(model, spec, accumulation=accumulation), sgd(model, lr=0.01)

    def checked(window, coming=0):
        fit(window, coming)
        storages = [one.values.untyped_storage() for one in window._held.values()]
        assert sum(one.nbytes() for one in storages) + coming <= budget.window

    with mock.patch.object(Window, "fit", checked):
        for number in range(4):
            with micro_batch(model, is_early=accumulation != "none" and number % 2 == 0):
                loss_of(model, number).backward()
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()
    reducer.close()
    own = [getattr(one, "_local_tensor", one) for one in model.parameters()]
    return torch.cat([one.detach().cpu().flatten() for one in own])


def same_bits(rank, cases):
    for case in cases:
        right = trained(rank, *case, USUAL._replace(window=math.inf))
        for budget in SMALL:
            with mock.patch.object(
                PieceSums, "move_sums", autospec=True, side_effect=PieceSums.move_sums
            ) as moved:
                assert torch.equal(trained(rank, *case, budget), right), (case, budget)
            is_narrowed = case[:2] == ("fsdp1", "preset:lean") and budget is SMALL[1]
            assert moved.called == is_narrowed, (case, budget)
    dist.barrier()


SHARDED = [
    ("fsdp2", "preset:lean", "none"),
    ("fsdp1", "preset:lean", "none"),
    ("fsdp1", "preset:small", "none"),
    ("fsdp2", "preset:lean", "local"),
    ("fsdp1", "preset:lean", "local"),
]
REPLICATED = [("hsdp", "preset:lean", "none"), ("hybrid", "preset:lean", "none")]


@pytest.mark.long
@pytest.mark.parametrize(("hosts", "cases"), [("abc", SHARDED[:3]), ("aabb", SHARDED + REPLICATED)])
def test_a_small_budget_changes_no_bit(job, device, hosts, cases):
    job(same_bits, cases, hosts=hosts, backend="gloo" if device == "cpu" else "tersum")


@pytest.mark.parametrize("shape", [(5,), (1 << 19,), (1031, 777)])
def test_a_sum_in_parts_is_rounded_as_a_whole_one(shape):
    total, values = torch.randn(shape).bfloat16(), torch.randn(shape)
    right = total + values.bfloat16()
    add_rounded(total, values)
    assert torch.equal(total, right)
