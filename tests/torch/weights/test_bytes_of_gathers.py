"""The exact bytes that the weights' all-gathers count, on hosts with different numbers of ranks."""

import warnings

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import mesh_of, random
from tersum.torch._compressed import compressed_bytes
from tersum.torch._counters import Counters, Hosts
from tersum.torch._frameworks.fsdp2.private import sharded_units
from tersum.torch._weights import require_same
from tersum.torch._weights.delta import Deltas
from torch import nn
from torch.distributed import fsdp

pytestmark = pytest.mark.long

HOSTS, ONCE = "aaab", 1 / 3
RING = 1 / 3, 1 / 3, 1 / 3, 1  # The ranks of a host share the bytes that a ring puts on its link.
SPEC = "qint:bits=8,block=64"


def counted(model, *names):
    return [tt.statistics(model)[f"{name}_bytes"] for name in names]


def deltas_alone(me):
    hosts, counters, world = Hosts(), Counters(), dist.group.WORLD
    deltas = Deltas(world, hosts, counters, {"a": 16_000}, me.device)
    assert hosts.kept_bytes["host"] == deltas.statistics()["remembered_bytes"] >= 16_000
    Deltas(world, hosts, Counters(), {"a": 16_000}, me.device).close()
    assert hosts.kept_bytes == {"host": 2 * deltas.statistics()["remembered_bytes"]}

    output = torch.empty(4000)
    for step in range(3):
        assert deltas.all_gather("a", output, random(step, me.rank, 1000)).wait()
    assert deltas.count == 3
    deltas.count_as_needless(4000)
    found, measured = counters.read(0, []), deltas.statistics()
    assert (found["dense_bytes"], found["link_dense_bytes"]) == (24_000, 24_000 * RING[me.rank])
    assert found["sent_bytes"] == measured["sent_bytes"] > 0
    assert found["link_sent_bytes"] == measured["link_sent_bytes"]

    for whole, own in (torch.empty(8)[::2], torch.empty(1)), (torch.empty(8), torch.empty(4)[::2]):
        with pytest.raises(ValueError, match="must be contiguous"):
            deltas.all_gather("a", whole, own)
    with pytest.raises(ValueError, match="on meta, but needs 16 on cpu"):
        deltas.all_gather("a", torch.empty(4, device="meta"), torch.empty(1))
    deltas.all_gather("a", output, torch.full((1000,), float(me.rank)))
    deltas.close()  # It waits for that call.
    assert torch.equal(output, torch.arange(4.0).repeat_interleave(1000))
    assert not deltas.statistics() and counters.read(0, [])["sent_bytes"] > found["sent_bytes"]
    with pytest.raises(RuntimeError, match="is closed"):
        deltas.all_gather("a", output, torch.empty(1000))

    counters = Counters()
    deltas = Deltas(world, hosts, counters, {})
    assert deltas.vote(me.rank, -me.rank)() == [3, 0]
    deltas.close()
    found = counters.read(0, [])
    assert 0 == found["dense_bytes"] < found["sent_bytes"] < 1000

    require_same("qint" if me.rank else "qint:bits=4,block=512", [world])
    with pytest.raises(ValueError, match="weights="):
        require_same("qint" if me.rank else "qint:bits=8", [world])


def test_deltas_count_each_byte_once_and_refuse_what_they_cannot_send(job):
    job(deltas_alone, hosts=HOSTS, backend="gloo")


def quantised(me):
    """Each case has the lengths of a rank's shards, and the padded length of the quantised ones."""
    mesh = mesh_of("cpu", (4,))
    for lengths, padded in ([100, 63, 70, 64], 320), ([128, 64], 192):
        right = [random(0, n, 4 * n) / 100**place for place, n in enumerate(lengths)]
        model = nn.Module()
        for place, values in enumerate(right):
            model.register_parameter(f"p{place}", nn.Parameter(values.clone()))
        tt.compress(fsdp.fully_shard(model, mesh=mesh), "none", weights=SPEC)
        model.unshard()
        for found, values in zip(model.parameters(), right):
            error = (found - values).abs().max() / values.abs().max()
            assert error == 0 if len(values) < 4 * 64 else 0 < error < 0.01, len(values)
        dense, exact = 3 * 4 * sum(lengths), 3 * 4 * sum(n for n in lengths if n < 64)
        sent = 3 * compressed_bytes(SPEC, torch.empty(padded))
        assert counted(model, "dense", "bypassed", "sent") == [dense, exact, exact + sent]
        on_link = [round(dense * RING[me.rank]), round(exact * RING[me.rank] + sent * ONCE)]
        assert counted(model, "link_dense", "link_sent") == on_link

    # The backward pass gathers in pairs what the forward pass has quantised already.
    model = nn.Sequential(nn.Linear(64, 8, bias=False))
    fsdp.fully_shard(model[0], mesh=mesh, reshard_after_forward=2)
    tt.compress(fsdp.fully_shard(model, mesh=mesh), "none", weights=SPEC)
    model(torch.ones(64)).sum().backward()
    assert counted(model, "bypassed") == [4 * 64 * 8 / 2]


def test_quantised_weights_have_blocks_of_the_size_that_the_spec_names(job):
    job(quantised, hosts=HOSTS, backend="gloo")


def wrapped(me, **options):
    """Returns an FSDP1 model, whose second layer has 40 parameters of its own."""
    warnings.filterwarnings("ignore", module="torch")  # of its deprecation
    options.update(device_id=me.device, mixed_precision=fsdp.MixedPrecision(torch.bfloat16))
    layer = nn.Linear(7, 5).requires_grad_(options.pop("trains", True))
    net = nn.Sequential(nn.Linear(3, 7), fsdp.FullyShardedDataParallel(layer, **options))
    return fsdp.FullyShardedDataParallel(net, **options)


def flat_parameters(me):
    size = 2 * (28 + 40) * 3 // 4  # Each rank sends three quarters of the bf16 weights.
    for weights, bypassed in ("none", size), ("delta", 0):
        model = wrapped(me)
        reducer = tt.compress(model, "none", weights=weights)
        with torch.no_grad():
            model(torch.ones(3))
        on_link = round(size * RING[me.rank])
        assert counted(model, "dense", "bypassed", "link_dense") == [size, bypassed, on_link]
        with model.summon_full_params(model):
            assert counted(model, "dense", "bypassed") == [3 * size, bypassed + 2 * size]
        reducer.close()
        assert not {"_all_gather_flat_param", "needs_unshard"} & vars(model._handle).keys()


def test_fsdp1_counts_its_dtype_and_gathers_full_precision_without_deltas(job):
    job(flat_parameters, hosts=HOSTS, backend="gloo")


def spare_memory(me):
    def room_before_and_after_a_step(model, gather):
        with torch.no_grad():  # Only a module that has run before is gathered early.
            model(torch.ones(3, dtype=torch.bfloat16))
        before = gather.room_in_training()
        model(torch.ones(3, dtype=torch.bfloat16)).sum().backward()
        assert gather.early_bytes() == 2 * 40
        return before, gather.room_in_training()

    late = fsdp.BackwardPrefetch.BACKWARD_POST
    weights = gradient = 2 * 40
    both = weights + gradient
    for options, room in (
        ({"sharding_strategy": fsdp.ShardingStrategy.SHARD_GRAD_OP}, (both, both)),
        ({"backward_prefetch": late}, (0, gradient)),
        ({"trains": False}, (0, weights)),
        ({"backward_prefetch": late, "trains": False}, (0, 0)),
    ):
        model = wrapped(me, **options)
        tt.compress(model, "none", weights="delta")
        gather = model.module[1]._handle._all_gather_flat_param
        assert room_before_and_after_a_step(model, gather) == room, options
        assert sorted(gather._ahead.deltas._planned.values()) == [2 * 28, 2 * 40]
    for reshards in True, False:
        model, mesh = nn.Sequential(nn.Linear(3, 9), nn.Linear(9, 4)), mesh_of("cpu", (2,))
        fsdp.fully_shard(model.bfloat16()[1], mesh=mesh, reshard_after_forward=reshards)
        tt.compress(fsdp.fully_shard(model, mesh=mesh), "none", weights="delta")
        gather = sharded_units(model[1])[0].all_gather
        assert room_before_and_after_a_step(model, gather) == (0 if reshards else both, both)
        model[1].unshard()
        assert gather.early_bytes() == 0


def test_early_weights_get_only_the_room_that_a_step_holds_anyway(job):
    job(spare_memory, hosts="ab", backend="gloo")
