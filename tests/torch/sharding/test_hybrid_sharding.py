"""HSDP: the all-reduce between replicas is compressed, and the counters say what the link sees."""

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from linked_hosts import interface_bytes, link_bytes, run_on_hosts
from meshes import Net, Sums, add_up, exact, flat, loss_of, mesh_of, shard
from small_models import sgd
from tersum.torch._frameworks.fsdp2 import private as _private_fsdp
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

HABITS = {
    "plain": {},
    "no all-reduce": {},
    "no sync": {},
    "accumulates": {},
    "changes": {},
    "hook": {},
    "sums": {},
    "no custom all-reduce": {},
    "bfloat16": {"mp_policy": MixedPrecisionPolicy(torch.bfloat16)},
    "reduces in float32": {"mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32)},
    "reduces in float16": {"mp_policy": MixedPrecisionPolicy(reduce_dtype=torch.float16)},
    "reduces in float64": {"mp_policy": MixedPrecisionPolicy(reduce_dtype=torch.float64)},
    "columns": {
        "shard_placement_fn": lambda p: Shard(1) if p.shape[-1:] == (48,) * (p.dim() - 1) else None
    },
}


def with_habit(mesh, habit, spec):
    model = shard(Net().to(mesh.device_type), mesh, **HABITS[habit])
    model.last.weight.requires_grad_(habit != "changes")
    if habit == "sums":
        model.set_force_sum_reduction_for_comms(True)
        model.set_gradient_divide_factor(3.0)
    if spec:
        tt.compress(model, spec)
    if spec and habit == "no custom all-reduce":
        (unit,) = _private_fsdp.sharded_units(model)
        ours, unit.all_reduce = unit.all_reduce, torch.distributed.all_reduce
        unit.stand_in_for_replica_group(ours)
    if habit == "hook":
        model.second.set_all_reduce_hook(lambda reduced: reduced.clamp_(-0.002, 0.002))
    optimizer = sgd(model, momentum=0.9)
    for step in range(3):
        optimizer.zero_grad()
        if habit == "changes":
            model.with_extra = step != 1
            model.last.weight.requires_grad_(step > 0)
            model.second.weight.requires_grad_(step < 2)
        for is_last in (
            (False, True) if habit in ("no all-reduce", "no sync", "accumulates") else (True,)
        ):
            if habit == "no all-reduce":
                model.set_requires_all_reduce(is_last)
            if habit == "no sync":
                model.set_requires_gradient_sync(is_last)
            loss_of(model, 2 * step + is_last).backward()
        optimizer.step()
    return flat(model), spec and tt.statistics(model)


def as_on_gloo(rank, shape, habits):
    for habit in habits:
        right, _ = with_habit(mesh_of("cpu", shape, "gloo"), habit, None)
        found, counters = with_habit(mesh_of(rank.device.type, shape), habit, "none")
        assert torch.equal(found, right), (habit, (found - right).abs().max())
        assert counters["steps"] in {"accumulates": (6,), "no all-reduce": (3, 6)}.get(habit, (3,))
        assert (counters["slices"] > 0) == (habit != "reduces in float64"), habit


def test_without_loss_the_bits_are_those_of_gloo(job):
    job(as_on_gloo, (2, 2), list(HABITS), hosts="aabb")


@pytest.mark.everyday(only=["shape0-aa"])
@pytest.mark.parametrize(("shape", "hosts"), [((2, 1), "aa"), ((2, 2), "abcd"), ((1, 2), "ab")])
def test_so_they_are_on_other_meshes(job, shape, hosts):
    job(as_on_gloo, shape, ["no all-reduce", "changes", "reduces in float16"], hosts=hosts)


def delivers_all(rank, shape):
    model = fully_shard(Sums().to(rank.device), mesh=mesh_of(rank.device.type, shape))
    tt.compress(model, "topk:ratio=0.25+ef")
    total = -sum(exact(0, one) for one in range(rank.size)).flatten() / rank.size
    first = add_up(model, [exact(0, rank.rank)])
    assert 0.2 < first.ne(0).float().mean() < 0.8
    add_up(model, [torch.zeros(1)] * 3, with_b=False)
    assert torch.equal(flat(model).chunk(2)[1], first.chunk(2)[1])
    torch.testing.assert_close(add_up(model, [torch.zeros(1)] * 6), torch.cat([total, 2 * total]))
    return tt.statistics(model)


@pytest.mark.ci(only=["shape0-ab"])
@pytest.mark.parametrize(("shape", "hosts"), [((2, 1), "ab"), ((2, 2), "aabb"), ((2, 2), "abcd")])
def test_error_feedback_delivers_all_that_it_has_held_back(job, shape, hosts):
    counters = job(delivers_all, shape, hosts=hosts)[0]
    gathered = 10 * 2 * 31 * 70 * 4 * (shape[1] - 1)
    assert (counters["bypassed_bytes"] > gathered) == (hosts == "aabb")  # its reduce-scatter


def replicas_differ(rank):
    model = shard(Net().to(rank.device), mesh_of(rank.device.type, (2, 1)))
    tt.compress(model, "none")
    model.last.bias.requires_grad_(rank.rank == 0)
    with pytest.raises(RuntimeError, match="different parameters of module ''"):
        loss_of(model, 0).backward()
    dist.barrier()  # a rank that has left would be the other one's error


def test_replicas_with_different_gradients_are_refused(job):
    job(replicas_differ)


def on_the_link(rank, shape):
    results = []
    for spec, weights in (
        ("none", ""),
        ("preset:small", "qint:bits=8" if len(shape) == 1 else ""),
    ):
        model = shard(Net(1000), mesh_of("cpu", shape))
        tt.compress(model, spec, weights=weights)
        dist.barrier()
        before = link_bytes(), interface_bytes()
        dist.barrier()
        for step in range(3):
            loss_of(model, step).backward()
        dist.barrier()
        sent = link_bytes() - before[0], interface_bytes() - before[1]
        results.append((sent, tt.statistics(model)))
    return results


@pytest.mark.parametrize(
    ("shape", "hosts", "backend", "factor"),
    [((2, 2), "aabb", "gloo", 6), ((2, 1), "ab", "tersum", 6), ((4,), "aabb", "tersum", 2)],
)
def test_the_kernel_counts_what_statistics_does(device, shape, hosts, backend, factor):
    if device != "cpu":
        pytest.skip("is of the network")
    results = run_on_hosts(on_the_link, shape, hosts=hosts, backend=backend)[: hosts.count("a")]
    ((dense, _), _), ((small, with_repeats), _) = results[0]

    def counted(run, name):
        return sum(of_rank[run][1][name] for of_rank in results)

    assert small <= dense / factor
    assert counted(0, "link_sent_bytes") == pytest.approx(dense, rel=0.05)
    assert 0.92 * small < counted(1, "link_sent_bytes") < with_repeats  # headers come on top
    if len(shape) == 2:
        assert counted(1, "link_dense_bytes") == pytest.approx(dense, rel=0.05)
