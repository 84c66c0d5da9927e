"""shrink_group(): the ranks that are left make a new group."""

import pytest
import tersum.torch
import torch.distributed as dist
from changing_groups import Process
from torch.distributed.distributed_c10d import SHRINK_ABORT, SHRINK_DEFAULT

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


def start(rank, folder, **options):
    """With a store that no rank holds. PyTorch gives a shrunk group only the bound device."""
    store = dist.FileStore(str(folder / "store"), -1)
    if rank.device.type != "cpu":
        options["device_id"] = rank.device
    dist.init_process_group("tersum", store=store, rank=rank.rank, world_size=rank.size, **options)
    return Process(rank, folder)


def death(rank, folder, victim, flags):
    me = start(rank, folder)
    model = me.ddp()
    tersum.torch.compress(model, "fp16+ef")
    assert me.gradient(model) == 1
    if me.number == victim:
        me.die("trained")
    me.gather("trained")
    with pytest.raises(dist.DistBackendError, match=f"rank {victim}"):
        dist.barrier()
    assert dist.shrink_group([victim], shrink_flags=flags) is dist.group.WORLD
    survivors = [number for number in range(3) if number != victim]
    me.require(survivors)
    me.require(survivors, dist.new_group([0, 1]))
    model = me.ddp()
    tersum.torch.compress(model, "fp16+ef")
    assert me.gradient(model) == sum(survivors) / 2


@pytest.mark.ci(only=["0-1"])
@pytest.mark.parametrize(("victim", "flags"), [(0, SHRINK_ABORT), (1, SHRINK_DEFAULT)])
def test_survivors_train_on(job, tmp_path, victim, flags):
    results = job(death, tmp_path, victim, flags, ranks=3, backend=None, may_die=[victim])
    assert results[victim] == -9


def twice(rank, folder):
    me = start(rank, folder)
    model = me.ddp()
    tersum.torch.compress(model, "fp16")
    me.gather("wrapped")
    if me.number != 1:
        dist.shrink_group([1])
        me.require([0, 2])
        with pytest.raises(RuntimeError, match="reconfigured or shrunk"):
            me.gradient(model)
    me.gather("shrunk")
    if me.number == 2:
        dist.shrink_group([0])
        me.require([2])
    me.gather("done")


def test_it_does_not_wait_for_excluded_ranks_that_stay(job, tmp_path):
    environment = {"TERSUM_SHUTDOWN_TIMEOUT_MS": "600000"}
    job(twice, tmp_path, ranks=3, backend=None, environment=environment)


def subgroup(rank, folder):
    me = start(rank, folder)
    group = dist.new_group([0, 1, 2])
    me.require(range(3), group)
    me.gather("used")
    if me.number != 1:
        me.require([0, 2], dist.shrink_group([1], group))
    me.require(range(3))


def test_a_shrunk_subgroup_leaves_the_default_group_alone(job, tmp_path):
    job(subgroup, tmp_path, ranks=3, backend=None)


def blocked(rank, folder):
    me = start(rank, folder)
    me.gather("started")
    if me.number == 1:  # rank 2 hangs, and only rank 0 knows
        with pytest.raises(dist.DistBackendError, match="abort"):
            dist.barrier()
    if me.number != 2:
        dist.shrink_group([2], shrink_flags=SHRINK_ABORT)
        me.require([0, 1])
    me.gather("done")


def test_shrink_abort_frees_ranks_that_are_in_a_call(job, tmp_path):
    job(blocked, tmp_path, ranks=3, backend=None)


def reconfigured(rank, folder):
    me = start(rank, folder, enable_reconfigure=True)
    me.form(1, [2, 1, 0])
    me.gather("formed")
    if me.number != 2:
        dist.shrink_group([0])
        me.require([1, 0])
    me.form(2, range(3))


@pytest.mark.skipif(not hasattr(dist, "_reconfigure"), reason="PyTorch is too old")
def test_shrink_and_reconfigure_can_follow_each_other(job, tmp_path):
    job(reconfigured, tmp_path, ranks=3, backend=None)
