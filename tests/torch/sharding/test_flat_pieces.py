"""Flat parameters are cut into pieces, whose sums, norms, counters and state are known exactly."""

import math
import warnings
from types import SimpleNamespace

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import mesh_of, random
from small_models import flat, sgd
from tersum.torch._frameworks.fsdp1 import gradients as fsdp1
from tersum.torch._gradients.pieces import Piece, PieceSums, SharedSums, cut
from tersum.torch._gradients.rules import Choice
from tersum.torch._gradients.saved_bytes import about
from tersum.torch._groups import backend_of
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy

MIB, CPU, TOP_K = 1 << 20, torch.device("cpu"), "topk:ratio=0.5+ef"
SHAPES = (61, 70), (3,), (50, 45)
LENGTH = sum(map(math.prod, SHAPES))


def test_a_piece_has_the_shape_of_its_parameter_only_if_it_is_all_of_it():
    whole = Piece("w", 0, (3, 4), torch.float16)
    for ranges, right in [
        ([(-9, 0, 0), (0, 12, 1), (12, 20, 2)], [("w@0", (3, 4), 1)]),
        ([(-5, 30, 2)], [("w@0", (3, 4), 2)]),
        (
            [(-9, 1, 0), (1, 11, 1), (11, 21, 2)],
            [("w@0", (1,), 0), ("w@1", (10,), 1), ("w@11", (1,), 2)],
        ),
    ]:
        assert [(one.name, one.shape, one.owner) for one in cut(whole, ranges)] == right


def unit(name, mebibytes, shards=2, trains=True, group="all", dtype=torch.float32):
    return SimpleNamespace(
        name=name,
        nbytes=mebibytes * MIB,
        shards=shards,
        group=group,
        trainable=lambda: ["weight"] * trains,
        handle=SimpleNamespace(_reduce_dtype=dtype),
        module=SimpleNamespace(compute_device=CPU),
    )


def test_small_modules_of_one_kind_share_an_exchange_up_to_its_size():
    """Modules below 4 MiB are small, and 16 MiB share an exchange, both times the scale."""
    others = [unit("g", 1, group="some"), unit("h", 1, dtype=torch.float16)]
    alone = [unit("l", 4), unit("u", 1, shards=1), unit("f", 1, trains=False)]
    mixed = [unit("a", 1), *others, *alone, unit("b", 3)]
    for units, may_share, scale, right in [
        (mixed, True, 1, "ab g h l u f"),
        (mixed, False, 1, "a g h l u f b"),
        (mixed, True, 0.5, "a g h l u f b"),
        ([unit(name, 2) for name in "abcdefghij"], True, 1, "abcdefgh ij"),
        ([unit(name, 0.5) for name in "abcdefghij"], True, 0.25, "abcdefgh ij"),
    ]:
        runs = fsdp1._runs(units, may_share, scale)
        assert ["".join(one.name for one in run) for run in runs] == right.split()
    for sizes, scale in ([], 1 / 16), ([0.5], 1 / 16), ([1, 4, 2], 1 / 4), ([17], 1):
        assert fsdp1._scale_of_limits([unit("", size) for size in sizes]) == scale


class Three(nn.Module):
    """The gradient is what forward() gets. No border of a shard is that of a parameter."""

    def __init__(self):
        super().__init__()
        self.a, self.b, self.c = (nn.Parameter(torch.zeros(shape)) for shape in SHAPES)

    def forward(self, gradient):
        return torch.cat([self.a.flatten(), self.b, self.c.flatten()]) @ gradient


def wrapped(strategy, spec, dtype=torch.float32):
    warnings.filterwarnings("ignore", module="torch")
    mesh = mesh_of("cpu", (2, 2))
    model = FullyShardedDataParallel(
        Three().to(dtype),
        process_group=(mesh.get_group(1), mesh.get_group(0)) if "HYBRID" in strategy else None,
        sharding_strategy=ShardingStrategy[strategy],
        device_id=CPU,
    )
    return model, tt.compress(model, spec)


def applied(model):
    sgd(model, lr=1).step()
    with FullyShardedDataParallel.summon_full_params(model):
        return -flat(model.parameters())


def averages_and_counts(me):
    gradients = torch.stack([random(0, rank, LENGTH) for rank in range(4)])
    half, quarter = 3262, 1631  # the elements of a padded shard
    for strategy, dtype, dense, on_link, bypassed in [
        ("SHARD_GRAD_OP", torch.float32, 3 * quarter * 4, 3 * quarter * 2, 0),
        ("SHARD_GRAD_OP", torch.float64, 3 * quarter * 8, 3 * quarter * 4, 0),
        ("NO_SHARD", torch.float32, LENGTH * 6, LENGTH * 3, 0),
        ("_HYBRID_SHARD_ZERO2", torch.float32, 2 * half * 4, half * 4, half * 4),
    ]:
        model, reducer = wrapped(strategy, "none", dtype)
        loss, before = model(gradients[me.rank].to(dtype)), reducer.statistics()
        loss.backward()
        added = {name: count - before[name] for name, count in reducer.statistics().items()}
        names = "steps", "dense_bytes", "link_dense_bytes", "bypassed_bytes"
        assert [added[name] for name in names] == [1, dense, on_link, bypassed], strategy
        torch.testing.assert_close(applied(model), gradients.mean(0))

    for strategy, sent in [
        ("FULL_SHARD", gradients),
        ("NO_SHARD", gradients),
        ("HYBRID_SHARD", gradients.view(2, 2, -1).mean(1)),
    ]:
        model, reducer = wrapped(strategy, TOP_K)
        model(gradients[me.rank]).backward()
        squares = torch.tensor(reducer._source.clipping.norms.settle())
        dist.all_reduce(squares)
        largest, arrived = model.clip_grad_norm_(1e6, math.inf), applied(model)
        right = torch.stack([sent.square().sum(1).mean(), arrived.square().sum()])
        torch.testing.assert_close(squares, right, rtol=1e-4, atol=0, msg=strategy)
        assert strategy == "NO_SHARD" or largest == arrived.abs().max()


@pytest.mark.long
def test_each_strategy_gives_the_mean_and_knows_its_bytes_and_norms(job):
    job(averages_and_counts, hosts="aabb", device="cpu")


def pieces_at(border):
    """Rank 0 owns `w` up to the border, and rank 1 its rest and `w2`."""
    w, w2 = Piece("w", 0, (9000,), torch.float32), Piece("w2", 0, (3000,), torch.float32, 1)
    return [*cut(w, [(0, border, 0), (border, 9000, 1)]), w2]


def sums_at(border, trained=("w", "w2")):
    choice, backend = Choice(TOP_K, ";"), backend_of(dist.group.WORLD)
    return PieceSums("m", backend, choice, pieces_at(border), trained, CPU)


def summed(sums, border, gradient, scale):
    """Makes a step, and returns the results of both owners without the scale."""
    values = gradient * scale
    sums.submit({"w": values[:9000], "w2": values[9000:]}, scale)
    sums.wait()
    values *= (torch.arange(12000) >= border) == dist.get_rank()
    dist.all_reduce(values)
    return values / scale


def of_all_ranks(state):
    states = [None] * 2
    dist.all_gather_object(states, state)
    return states


def moves_residuals(me):
    old, zeros = sums_at(4000), torch.zeros(12000)
    owed = sum(random(step, rank, 12000) for step in (0, 1) for rank in (0, 1))
    owed -= summed(old, 4000, random(0, me.rank, 12000), 2.0)
    earlier = of_all_ranks(old.save())
    owed -= summed(old, 4000, random(1, me.rank, 12000), 8.0)
    states = of_all_ranks(old.save())
    for border, given, right in [
        (4000, [states[me.rank]], owed),
        (4000, states, owed),
        (6001, states[::-1], owed),
        (4000, [{}], zeros),
    ]:
        new = sums_at(border, trained=["w"])
        assert new.fits(states[0]) == (border == 4000)
        new.load(given)
        assert new.is_planned(["w", "w2"], torch.float32) == (right is owed)
        new.expect(["w2"])
        assert not new.is_planned(["w"], torch.float16)
        arrived = sum(summed(new, border, zeros, 0.5) for _ in range(3))
        torch.testing.assert_close(arrived, right)
        new.wait()  # A step without gradients does not count.
        assert (new.steps, about(new.save()["m:residuals"]).step) == (3, 3 + 2 * (right is owed))
    for given in [states[0], earlier[1]], states[1:]:
        with pytest.raises(ValueError, match="all ranks from the same step"):
            sums_at(6001).load(given)
    old.reset()
    assert not summed(old, 4000, zeros, 1.0).any() and about(old.save()["m:residuals"]).step == 1


def shares_an_exchange(_):
    pieces, backend = pieces_at(4000), backend_of(dist.group.WORLD)

    def shared(spec, trained):
        modules = {"m": pieces[:2], "m2": pieces[2:]}
        return SharedSums(modules, backend, Choice(spec, ";"), pieces, trained, CPU)

    with pytest.raises(ValueError, match="pass the compressor and the rules"):
        shared(TOP_K, ["w"])
    old, new = shared("preset:lean", ["w", "w2"]), shared("preset:lean", ["w"])
    assert set(old.save()) - set(new.save()) == {"m2:residuals"}
    summed(old, 4000, torch.ones(12000), 1.0)
    new.load([old.save()])
    assert new.is_planned(["w", "w2"], torch.float32) and new.exchange.loaded_step == 1


def keeps_its_state(me):
    moves_residuals(me)
    shares_an_exchange(me)


@pytest.mark.long
def test_a_loaded_state_has_its_residuals_scale_step_and_parameters_at_any_border(job):
    job(keeps_its_state, hosts="ab", device="cpu")
