"""What compress() counts, measures and keeps for a fully_shard() model, against arithmetic."""

import warnings
from types import SimpleNamespace

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import Net, Sums, add_up, exact, mesh_of, shard
from tersum.torch._feedback.clipping import Norms
from tersum.torch._frameworks.fsdp2 import units as fsdp2_units
from tersum.torch._frameworks.fsdp2.reductions import NoAllReduce
from torch import nn
from torch.distributed.fsdp import fully_shard

TOP_K, ZEROS = "topk:ratio=0.5+ef", [torch.zeros(1)] * 4


def sharded(shape, net=None):
    return fully_shard(net or Sums(), mesh=mesh_of("cpu", shape), reshard_after_forward=False)


def of_both(gradient):
    """Returns the flat gradient of Sums for this input."""
    return torch.cat([gradient.flatten(), 2 * gradient.flatten()])


def counts_and_measures(me):
    gradients = torch.stack([of_both(exact(0, rank)) for rank in range(4)])
    whole, half, quarter = (2 * rows * 70 * 4 for rows in (61, 31, 16))  # the bytes of a shard
    for shape, dtype, dense, on_link, bypassed, sent in [
        ((4,), torch.float32, 3 * quarter, 1.5 * quarter, 0, gradients),
        ((4, 1), torch.float32, 1.5 * whole, 0.75 * whole, 0, gradients),
        ((2, 2), torch.float32, 2 * half, half, half, gradients.view(2, 2, -1).mean(1)),
        ((4,), torch.float64, 6 * quarter, 3 * quarter, 6 * quarter, None),
        ((2, 2), torch.float64, 4 * half, 2 * half, 4 * half, None),
    ]:
        model, norms = sharded(shape, Sums().to(dtype)), Norms()
        reducer = tt.compress(model, "none")
        reducer._source.measure(norms)
        loss, before = model(exact(0, me.rank)), reducer.statistics()
        loss.backward()
        added = {name: count - before[name] for name, count in reducer.statistics().items()}
        names = "steps", "dense_bytes", "link_dense_bytes", "bypassed_bytes"
        assert [added[name] for name in names] == [1, dense, on_link, bypassed], (shape, dtype)
        if sent is not None:
            squares = torch.tensor(norms.settle())
            dist.all_reduce(squares)
            right = torch.stack([sent.square().sum(1).mean(), gradients.mean(0).square().sum()])
            torch.testing.assert_close(squares, right, rtol=1e-4, atol=0)

    for shape in (4,), (2, 2):
        model = sharded(shape)
        tt.compress(model, "topk:ratio=0.01").close()
        assert torch.equal(-add_up(model, [exact(0, me.rank)]), gradients.mean(0)), shape
    assert fsdp2_units.has_shards(sharded((2, 2))) and not fsdp2_units.has_shards(sharded((4, 1)))


@pytest.mark.long
def test_each_mesh_knows_its_bytes_and_norms_and_gets_its_collectives_back(job):
    job(counts_and_measures, hosts="aabb", device="cpu")


def with_residuals(me, rules=None, is_unfrozen=False):
    """Returns a model, its reducer, and what is held back. Some of it waits until `b` is used."""
    model = sharded((2,))
    model.b.requires_grad_(not is_unfrozen)
    reducer = tt.compress(model, TOP_K, rules)
    model.b.requires_grad_(True)
    add_up(model, [exact(0, me.rank)])
    weights = add_up(model, [exact(1, me.rank)], with_b=False)
    first, second = ((exact(step, 0) + exact(step, 1)).flatten() / 2 for step in (0, 1))
    return model, reducer, torch.cat([first + second, 2 * first]) + weights


def assert_delivers(model, right):
    before = add_up(model, [])
    torch.testing.assert_close(before - add_up(model, ZEROS), right, rtol=0, atol=1e-5)


def scales_and_drops(me):
    other_cuts = with_residuals(me, {"b": "topk:ratio=0.6+ef"})
    for factor in 0.25, 0:
        for kind in "packed", "unfrozen", "carried":
            model, reducer, owed = with_residuals(me, is_unfrozen=kind == "unfrozen")
            counters = reducer.statistics()
            if kind == "carried":
                reducer.load_state_dict(other_cuts[1].state_dict())
                owed = other_cuts[2]
                assert reducer.step == 2
            if factor:
                reducer._source.scale_residuals(factor)
            else:
                reducer._source.reset()
            assert reducer.statistics() == counters, kind
            assert_delivers(model, factor * owed)

    model, reducer, _ = with_residuals(me)
    unfrozen, _, owed = with_residuals(me, is_unfrozen=True)
    counters = reducer.statistics()
    reducer.load_state_dict(tt.state_dict(unfrozen))  # This replaces the model's exchanges.
    assert reducer.statistics() == counters
    assert_delivers(model, owed)
    return tt.state_dict(unfrozen, all_ranks=True), owed


def on_one_rank(_, state, owed):
    model, calls = sharded((1,)), []
    model.set_all_reduce_hook(lambda _: calls.append("own hook"))
    reducer = tt.compress(model, TOP_K)
    for _ in range(2):
        reducer.load_state_dict(state)
    assert_delivers(model, owed)
    assert len(calls) == len(ZEROS)
    for drop in reducer._source.reset, reducer.close:
        reducer.load_state_dict(state)
        drop()
        assert_delivers(model, 0 * owed)


@pytest.mark.long
def test_all_that_is_held_back_is_scaled_dropped_or_loaded_together(job):
    saved = job(scales_and_drops, hosts="ab", device="cpu")[0]
    job(on_one_rank, *saved, ranks=1, device="cpu")


def refuses_and_warns(me):
    warnings.filterwarnings("error", "tersum")
    with pytest.raises(ValueError, match=r"applies momentum, which fully_shard\(\)"):
        tt.compress(sharded((2,)), "none", {"b": "topk:ratio=0.1+ef+momentum=0.9"})
    model, reducer, _ = with_residuals(me, is_unfrozen=True)
    state, everyone = tt.state_dict(model), tt.state_dict(model, all_ranks=True)

    longer, wider, nested = Sums(), Sums(), nn.Sequential(sharded((2,)))
    longer.c, wider.a = nn.Parameter(torch.zeros(5)), nn.Parameter(torch.zeros(61, 71))
    with pytest.raises(ValueError, match="had 2 parameters when the state was saved, and has 3"):
        tt.compress(sharded((2,), longer), TOP_K).load_state_dict(state)
    (grown := tt.compress(sharded((2, 1), wider), TOP_K)).load_state_dict(everyone)
    assert grown.step == 0 < reducer.step  # Its residuals are dropped.
    with pytest.warns(UserWarning, match="no residuals of this model"):
        tt.compress(sharded((2,), nested), TOP_K).load_state_dict(state)
    del state["exchange"][f"rank {me.rank} of 2"][":1"]
    with pytest.warns(UserWarning, match="lacks residuals of module ''"):
        reducer.load_state_dict(state)


@pytest.mark.long
def test_a_state_of_another_model_is_refused_or_gets_a_warning(job):
    job(refuses_and_warns, hosts="ab", device="cpu")


def finds_units(_):
    mesh = mesh_of("cpu", (2,))
    for name, right in ("", True), ("second", False):
        net = shard(Net(), mesh)
        assert fsdp2_units.will_gather(net)
        net.get_submodule(name).unshard()
        assert fsdp2_units.will_gather(net) == right, name
    alone = sharded((2,))
    assert fsdp2_units.will_gather(alone)
    alone.unshard()
    assert not fsdp2_units.will_gather(alone)
    net = Net()
    fully_shard([net.first, net.second], mesh=mesh)
    assert [len(unit.sizes) for unit in fsdp2_units.units_in(fully_shard(net, mesh=mesh))] == [4, 4]


@pytest.mark.long
def test_a_forward_pass_is_collective_unless_a_module_was_unsharded(job):
    job(finds_units, device="cpu")


def test_a_skipped_all_reduce_keeps_the_scale_that_fsdp_expects():
    for op, right in (dist.ReduceOp.SUM, 6), (dist.ReduceOp.AVG, 2):
        gradient = torch.tensor([2.0])
        NoAllReduce()(gradient, SimpleNamespace(size=lambda: 3), op)
        assert gradient.item() == right
