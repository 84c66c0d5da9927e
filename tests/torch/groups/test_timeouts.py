"""A group's timeout may change at any time, and holds for all that Tersum does for the group."""

import datetime
import os
import signal
import time

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

SHORT, LONG = 0.25, 120
ENTRIES = ["ddp", "fsdp1", "qint", "delta", "sync", "gossip", "demo"]


def set_timeout(seconds, group):
    change = getattr(dist, "set_timeout", None) or dist.distributed_c10d._set_pg_timeout
    change(datetime.timedelta(seconds=seconds), group)


def stepper(entry, group, device):
    """A function that makes a training step in which only Tersum communicates."""
    model = nn.Linear(96, 96, device=device)
    weights = {"fsdp1": "delta", "delta": "delta", "qint": "qint:bits=8"}.get(entry, "")
    if entry == "ddp":
        model = DistributedDataParallel(model, process_group=group)
    elif entry == "fsdp1":
        model = FullyShardedDataParallel(model, group, device_id=device)
    elif entry in ("qint", "delta"):
        fully_shard(model, mesh=DeviceMesh.from_group(group, device.type, mesh_dim_names=(entry,)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if entry == "demo":
        optimizer = tersum.torch.DeMo(model, 0.1, group=group)
    elif entry in ("sync", "gossip"):
        tersum.torch.sync(model, optimizer, "local:steps=1" if entry == "sync" else "dpsgd", group)
    else:
        tersum.torch.compress(model, "preset:lean", weights=weights)

    def step():
        model(torch.ones(4, 96, device=device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def lowered(me, entries):
    store = dist.group.WORLD.get_group_store()
    for entry in entries:
        group = dist.new_group(timeout=datetime.timedelta(seconds=LONG))
        step = stepper(entry, group, me.device)
        step(), step()
        dist.barrier()
        set_timeout(SHORT, group)
        if me.rank == 1:
            with pytest.raises(RuntimeError, match="within the timeout of 250 ms"):
                step(), step()  # gossip waits for a message only in the next step
            store.set(entry, "has failed")
        store.wait([entry])


@pytest.mark.ci(only=["gloo-entries0"])
@pytest.mark.parametrize(("backend", "entries"), [("gloo", ENTRIES), ("tersum", ["sync"])])
def test_a_lowered_timeout_ends_the_next_step(job, backend, entries):
    job(lowered, entries, hosts="ab", backend=backend)


def raised(me):
    group = dist.new_group(timeout=datetime.timedelta(seconds=LONG))
    stepper("ddp", group, me.device)()  # the first step of a process takes long
    dist.barrier()
    set_timeout(2, group)
    step = stepper("ddp", group, me.device)
    set_timeout(LONG, group)
    set_timeout(SHORT, dist.group.WORLD)  # that of another group does not count
    time.sleep(2.5 * (me.rank == 0))  # the pause that is tested
    step()
    set_timeout(LONG, dist.group.WORLD)


@pytest.mark.long(on="gpus")
def test_a_raised_timeout_outlasts_a_pause(job, device):
    job(raised, backend="gloo" if device == "cpu" else "tersum")


def stopped(me):
    step = stepper("ddp", dist.group.WORLD, me.device)
    step()
    processes = [None, None]
    dist.all_gather_object(processes, os.getpid())
    set_timeout(LONG, dist.group.WORLD)
    dist.barrier()
    if me.rank == 0:  # it makes no call while the other is stopped, as in a debugger
        os.kill(processes[1], signal.SIGSTOP)
        time.sleep(8)
        os.kill(processes[1], signal.SIGCONT)
    dist.barrier()
    step()


@pytest.mark.parametrize("backend", ["gloo", "tersum"])
def test_heartbeats_follow_so_a_stopped_rank_goes_on(job, backend):
    job(stopped, hosts="ab", backend=backend, group_timeout=5)


def test_a_heartbeat_timeout_of_the_user_holds_for_a_stopped_rank(job):
    with pytest.raises(AssertionError, match="rank 1 hangs"):
        job(
            stopped, hosts="ab", backend="gloo", environment={"TERSUM_HEARTBEAT_TIMEOUT_MS": "4000"}
        )
