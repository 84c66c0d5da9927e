"""Beside another kind of parallelism, ranks that hold replicas of a parameter get the same bits."""

import itertools

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import Sums, exact, named_mesh, random
from tersum.torch import _launcher
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

LEAN, SMALL = "preset:lean", "preset:small"
WIDTH = 64


class Block(nn.Module):
    """Tensor parallelism splits `up` and `down`. The others lie before, between and behind them."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.up = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 90)
        self.norm, self.down = nn.LayerNorm(WIDTH), nn.Linear(90, WIDTH)
        self.last = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return self.last(self.down(self.up(self.norm(self.first(x))).tanh())) * 1


class Parts(nn.Module):
    """Its gradients are its input. `split` differs between the ranks of `mesh`, also in size."""

    def __init__(self, mesh, rows, by_hand):
        super().__init__()
        self.before = nn.Parameter(torch.zeros(50, 61))
        split = distribute_tensor(torch.zeros(rows, 67), mesh, [Shard(0)])
        self.split = nn.Parameter(split.to_local() if by_hand else split)
        behind = distribute_tensor(torch.zeros(70, 90), mesh, [Replicate()])
        self.behind = nn.Parameter(behind.to_local() if by_hand else behind)

    def forward(self, seed, own_seed, factor=1.0):
        total = 0
        for name in "before", "split", "behind":
            values = local(getattr(self, name))
            gradient = random(own_seed if name == "split" else seed, 0, *values.shape)
            total = total + (values * gradient * (factor if name == "split" else 1)).sum()
        return total


def local(tensor):
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def wrap(net, kind, mesh):
    if kind == "ddp":
        return DistributedDataParallel(net, device_mesh=mesh["dp"])
    return fully_shard(net, mesh=mesh["dp"] if kind == "fsdp" else mesh["dp", "shard"])


def mesh_for(kind):
    sizes = {"dp": 2, "shard": 1, "tp": 2} if kind == "hsdp" else {"dp": 2, "tp": 2}
    return named_mesh("cpu", **sizes)


def assert_equal_along(mesh, named, what):
    own = {name: local(one).detach() for name, one in named.items()}
    everyone = [None] * mesh.size()
    dist.all_gather_object(everyone, own, group=mesh.get_group())
    for name, values in own.items():
        assert values.any(), (what, name)
        assert all(torch.equal(one[name], values) for one in everyone), (what, name)


def train_block(kind, spec, sequence=False, **options):
    """Returns this rank's part of all parameters. Without a spec, compress() is not called."""
    mesh, net = mesh_for(kind), Block()
    plan = {"up": ColwiseParallel(), "down": RowwiseParallel()}
    if sequence:
        plan["norm"] = SequenceParallel()
        plan["up"] = ColwiseParallel(input_layouts=Shard(1))
        net.norm.register_forward_pre_hook(lambda _, x: DTensor.from_local(x[0], mesh["tp"]))
    model = wrap(parallelize_module(net, mesh["tp"], plan), kind, mesh)
    named = dict(net.named_parameters())
    optimizer = torch.optim.SGD(named.values(), 0.1, foreach=False)
    if spec:
        tt.compress(model, spec, optimizer=optimizer, **options)
    for step in range(3):
        optimizer.zero_grad()
        x = random(step, mesh["dp"].get_local_rank(), 2, 4, WIDTH)
        (model(x) - x.sin()).square().mean().backward()
        optimizer.step()
    replicas = {k: p for k, p in named.items() if k[:2] != "up" and k != "down.weight"}
    assert_equal_along(mesh["tp"], replicas, (kind, spec, sequence, options))
    return torch.cat([local(one).detach().flatten() for one in named.values()]), model


def tensor_parallel(rank):
    for kind in "fsdp", "hsdp", "ddp":
        right, _ = train_block(kind, None)
        assert torch.equal(train_block(kind, "none")[0], right), kind
        for spec in SMALL, "topk:ratio=0.2+ef", LEAN:
            found, model = train_block(kind, spec)
            assert 0 < (found - right).norm() < 0.05 * right.norm()
        counters = tt.statistics(model)
        assert counters["sent_bytes"] - counters["bypassed_bytes"] < counters["dense_bytes"] / 4
        _launcher.install()
        assert torch.equal(train_block(kind, None)[0], found), kind
        tt.unpatch()
    train_block("fsdp", LEAN, sequence=True)
    train_block("fsdp", LEAN, weights="qint:bits=8")


@pytest.mark.ci
def test_replicas_stay_equal_beside_tensor_parallelism(job):
    variables = {"TERSUM_COMPRESSOR": LEAN}
    job(tensor_parallel, hosts="aabb", backend="gloo", device="cpu", environment=variables)


def add_up_parts(model, net, mesh, place, overflows=False):
    """With `overflows`, a split gradient is not finite once, on one side of the mesh only."""
    named = dict(net.named_parameters())
    optimizer = torch.optim.SGD(named.values(), 1.0, foreach=False)
    for step in range(4):
        optimizer.zero_grad()
        is_skipped = overflows and step == 1
        factor = float("inf") if is_skipped and mesh.get_local_rank() else 1.0
        model(10 * step + place, 100 + 10 * step + dist.get_rank(), factor).backward()
        if not is_skipped:
            optimizer.step()
    return {name: named[name] for name in ("before", "behind")}


def other_sizes(rank):
    specs = LEAN, SMALL, "randomk:ratio=0.3", "sign+ef", "terngrad", "powersgd:rank=2+ef", "thc+ef"
    for kind, spec in itertools.product(["fsdp", "hsdp", "ddp"], specs):
        mesh = mesh_for(kind)
        for by_hand in [False, True] if spec == LEAN else [False]:
            net = Parts(mesh["tp"], 150 if by_hand else 151, by_hand)
            model = wrap(net, kind, mesh)
            tt.compress(model, spec)
            named = add_up_parts(model, net, mesh["tp"], mesh["dp"].get_local_rank(), True)
            assert_equal_along(mesh["tp"], named, (kind, spec, by_hand))


def overflow_beside_equal_parts(rank):
    mesh = mesh_for("ddp")
    for spec in SMALL, "sign+ef":
        net = Parts(mesh["tp"], 150, by_hand=False)
        tt.compress(model := wrap(net, "ddp", mesh), spec, follow=False)
        named = add_up_parts(model, net, mesh["tp"], mesh["dp"].get_local_rank(), overflows=True)
        assert_equal_along(mesh["tp"], named, spec)


def test_an_overflow_in_one_group_changes_no_replica_with_error_feedback(job):
    job(overflow_beside_equal_parts, hosts="aabb", backend="gloo", device="cpu")


def test_uneven_splits_overflows_and_splits_by_hand_change_no_replica(job):
    variables = {"TERSUM_SLICE_BYTES": "8KiB"}
    job(other_sizes, hosts="aabb", backend="gloo", device="cpu", environment=variables)


def split_groups(rank):
    group = dist.split_group(split_ranks=[[0, 2], [1, 3]])
    assert tt._groups.backend_of(group).communicator.world_rank(0) == rank.rank % 2
    mesh = named_mesh("cpu", dp=2, tp=2)["tp"]
    net = Parts(mesh, 150, by_hand=True)
    for model in (
        DistributedDataParallel(net, process_group=group),
        fully_shard(Parts(mesh, 150, True), mesh=DeviceMesh.from_group(group, "cpu")),
    ):
        tt.compress(model, LEAN)
        named = add_up_parts(model, getattr(model, "module", model), mesh, group.rank())
        assert_equal_along(mesh, named, type(model))


def test_groups_that_were_split_from_one_job_draw_the_same_numbers(job):
    job(split_groups, hosts="abcd", device="cpu")


def other_dimensions(rank):
    """Pipelines and context parallelism have no replicas outside of their groups."""
    stages = named_mesh("cpu", pp=2, dp=2)["dp"]
    contexts = named_mesh("cpu", dp=2, cp=2)._flatten("dp_cp")
    world = dist.init_device_mesh("cpu", (4,), mesh_dim_names=("world",))
    world._unflatten(0, (2, 2), ("pp", "batch"))  # torchtitan makes several views of one mesh
    titan = world._unflatten(0, (2, 2), ("pp", "fsdp"))["fsdp"]
    for mesh in (stages, contexts, titan)[: 2 + hasattr(world, "_pg_registry")]:
        model = fully_shard(Sums(), mesh=mesh)
        reducer = tt.compress(model, LEAN)
        model(exact(0, rank.rank)).backward()
        (exchange,) = reducer._source.exchanges()
        assert len(exchange.momenta()) == mesh.size()
    world = dist.init_device_mesh("cpu", (4,), mesh_dim_names=("world",))
    model = fully_shard(Sums(), mesh=world._unflatten(0, (2, 2), ("fsdp", "tp"))["fsdp"])
    (exchange,) = tt.compress(model, LEAN)._source.exchanges()
    assert len(exchange.momenta()) == 2 * len([*model.parameters()])


def experts(rank):
    """The experts of a module are sharded over fewer ranks than its other parameters."""
    from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, ShardPlacementResult

    sparse, dense, results = named_mesh("cpu", efsdp=2, ep=2), named_mesh("cpu", dp=4), []
    for spec in None, "none", LEAN:
        net = Parts(sparse["ep"], 150, by_hand=True)
        net.split = nn.Parameter(distribute_tensor(torch.zeros(150, 67), sparse["ep"], [Shard(0)]))
        infos = [FSDPMeshInfo(one, shard_mesh_dim=0) for one in (dense, sparse["efsdp"])]
        fully_shard(
            net,
            mesh=dense,
            shard_placement_fn=lambda p, infos=infos: ShardPlacementResult(
                Shard(0), infos[hasattr(p, "to_local")]
            ),
        )
        if spec:
            reducer = tt.compress(net, spec, weights="delta")
            reducer.load_state_dict(reducer.state_dict())
        add_up_parts(net, net, sparse["ep"], rank.rank)
        results.append(torch.cat([local(one).detach().flatten() for one in net.parameters()]))
    torch.testing.assert_close(results[1], results[0])
    assert 0 < (results[2] - results[0]).norm() < 0.2 * results[0].norm()


def pipelines_and_experts(rank):
    other_dimensions(rank)
    if hasattr(torch.distributed.fsdp._fully_shard._fsdp_common, "ShardPlacementResult"):
        experts(rank)


def test_pipelines_contexts_and_experts(job):
    job(pipelines_and_experts, hosts="aabb", backend="gloo", device="cpu")


def refusals(rank):
    mesh = mesh_for("fsdp")
    for kind in "fsdp", "ddp":
        with pytest.raises(ValueError, match=r"tensor parallelism.*over hosts in the same way"):
            tt.compress(wrap(Parts(mesh["tp"], 150, False), kind, mesh), LEAN)
    with pytest.raises(ValueError, match="Parts uses tensor parallelism alone"):
        tt.compress(Parts(mesh["tp"], 150, False), LEAN)
    for kind in "fsdp", "ddp":
        model = wrap(Parts(mesh["tp"], 150, by_hand=True), kind, mesh)
        with pytest.raises(ValueError, match=r"could drift apart.*preset:lean"):
            tt.compress(model, SMALL)
        tt.compress(model, LEAN)


def test_what_cannot_be_kept_equal_is_refused(job):
    job(refusals, hosts="aaab", backend="gloo", device="cpu")


def planned_by_each_group(rank):
    mesh = mesh_for("ddp")
    with pytest.raises(ValueError, match="tensor parallelism, TERSUM_PLAN=auto"):
        tt.compress(wrap(Parts(mesh["tp"], 150, False), "ddp", mesh), LEAN)


def test_automatic_plans_are_refused(job):
    variables = {"TERSUM_PLAN": "auto"}
    job(planned_by_each_group, hosts="aabb", backend="gloo", device="cpu", environment=variables)
