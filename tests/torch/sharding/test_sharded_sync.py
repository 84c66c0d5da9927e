"""sync() between replicas that are sharded inside."""

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from meshes import Net, flat, loss_of, mesh_of, shard, train
from small_models import pickled, sgd
from torch.distributed.fsdp import fully_shard

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

DILOCO = "diloco:steps=2"


def start(rank, way, method=DILOCO):
    mesh, model = mesh_of(rank.device.type, (2, 2)), Net().to(rank.device)
    with torch.no_grad():
        model.first.weight += rank.rank // 2  # sync() gives all the first replica's
    if way != "whole":
        shard(model, mesh["shard"] if way == "shards" else mesh)
    if way == "sums":
        model.set_force_sum_reduction_for_comms(True)
    if way == "compress first":
        tt.compress(model, "sign+ef")
    optimizer = sgd(model)
    group = mesh["replicate"].get_group() if way in ("whole", "shards", "mesh and group") else None
    sync = tt.sync(model, optimizer, method, group=group)
    if way == "compress later":
        tt.compress(model, "sign+ef")
    return model, optimizer, sync


def as_whole(rank, method, ways):
    results = []
    for way in "whole", *ways:
        model, optimizer, sync = start(rank, way, method)
        between = train(model, optimizer, range(5), rank.rank // 2)
        with torch.no_grad():
            loss_of(model, 9, 0)  # after which the root shows whole parameters
            sync.average()
            results.append((between, loss_of(model, 9, 0).cpu(), sync.statistics()["meetings"]))
        torch.testing.assert_close(results[-1], results[0], rtol=0, atol=0, msg=way)
    return results[0][0]


@pytest.mark.ci
def test_the_results_are_those_of_whole_replicas(job):
    ways = ["shards", "mesh", "mesh and group", "sums", "compress first", "compress later"]
    first, _, second, _ = job(as_whole, DILOCO, ways, hosts="aabb")
    assert not torch.equal(first, second)


def other_methods(rank):
    for method in "bsp", "local:steps=2", "dpsgd":
        as_whole(rank, method, ["mesh"])


def test_so_they_are_with_other_methods(job):
    job(other_methods, hosts="aabb")


def resumes(rank, folder):
    method = DILOCO + "|qint:bits=4+ef"
    old, optimizer, sync = start(rank, "mesh", method)
    train(old, optimizer, range(3))
    weights = {name: one.clone() for name, one in old.state_dict().items()}
    own, everything = pickled(sync.state_dict()), pickled(sync.state_dict(all_ranks=True))
    dcp.save(own, checkpoint_id=folder)
    right = train(old, optimizer, range(3, 7))
    for state in own, everything, None:
        new, optimizer, sync = start(rank, "mesh", method)
        with torch.no_grad():
            loss_of(new, 0)
        new.load_state_dict(weights)
        if state is None:
            dcp.load(offered := sync.state_dict(), checkpoint_id=folder)
        sync.load_state_dict(state or offered)
        assert torch.equal(train(new, optimizer, range(3, 7)), right)


def test_a_run_goes_on_with_the_same_bits(job, tmp_path):
    job(resumes, str(tmp_path), hosts="aabb")


def unfreezes(rank):
    """The second shard of the new part has no elements."""
    results = []
    for is_sharded in False, True:
        mesh, model = mesh_of(rank.device.type, (2, 2)), Net().to(rank.device)
        model = shard(model, mesh) if is_sharded else model
        model.last.bias.requires_grad_(False)
        optimizer = sgd(model)
        tt.sync(model, optimizer, DILOCO, group=mesh["replicate"].get_group())
        train(model, optimizer, range(2), rank.rank // 2)
        model.last.bias.requires_grad_(True)
        train(model, optimizer, range(2, 6), rank.rank // 2)
        results.append(flat(model))
    assert torch.equal(*results)


def test_parameters_may_be_unfrozen(job):
    job(unfreezes, hosts="aabb")


def refusals(rank):
    mesh = mesh_of(rank.device.type, (2, 2))
    for own, group in (
        (mesh_of(rank.device.type, (4,)), None),
        (mesh["shard"], None),
        (mesh, mesh["shard"].get_group()),
    ):
        model = fully_shard(Net().to(rank.device), mesh=own)
        with pytest.raises(ValueError, match=r"sharded across ranks.*mesh of replicas and shards"):
            tt.sync(model, sgd(model), DILOCO, group=group)
    model = fully_shard(Net().to(rank.device), mesh=mesh_of(rank.device.type, (4, 1)))
    with pytest.raises(ValueError, match="only some of the replicas"):
        tt.sync(model, sgd(model), DILOCO, group=mesh["shard"].get_group())
    model, optimizer, _ = start(rank, "mesh")
    if hasattr(model, "set_custom_all_reduce"):
        model.set_custom_all_reduce(None)
        with pytest.raises(ValueError, match="would save nothing"):
            train(model, optimizer, [0])
    dist.barrier()


def test_groups_that_are_no_replicas_are_refused(job):
    job(refusals, hosts="aabb")


def with_muon(rank):
    """Compressors see other blocks in shards, so only dense changes can be compared."""
    results = []
    for is_sharded, method in (
        (False, "muloco:steps=2|none"),
        (True, "muloco:steps=2|none"),
        (True, "preset:thousandth,steps=2"),
    ):
        mesh, model = mesh_of(rank.device.type, (2, 2)), Net().to(rank.device)
        model = shard(model, mesh) if is_sharded else model
        optimizer = tt.MuonAdamW(model, 0.01)
        tt.sync(model, optimizer, method, group=mesh["replicate"].get_group())
        results.append(train(model, optimizer, range(4), rank.rank // 2))
    torch.testing.assert_close(results[1], results[0], rtol=0, atol=1e-4)
    return results[2]


def test_muon_takes_sharded_matrices(job):
    first, *others = job(with_muon, hosts="aabb")
    assert all(torch.equal(first, other) for other in others)


def from_different_steps(rank):
    mesh = mesh_of(rank.device.type, (2, 2))
    model = Net().to(rank.device)
    shard(model, mesh)
    sync = tt.sync(model, sgd(model), DILOCO)
    ((key, (parts, *rest)),) = sync.state_dict().items()
    parts[0]["steps"] = 5 if rank.rank == 3 else 4
    sync.load_state_dict({key: (parts, *rest)})
    return sync.statistics()["steps"]


def test_the_shards_of_all_replicas_go_on_from_one_step_count(job):
    assert job(from_different_steps, hosts="aabb") == [5] * 4
