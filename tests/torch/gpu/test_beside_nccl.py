"""Tersum beside a library whose kernels wait for peers: NCCL, or the simulated GPU's own."""

import datetime
import os
import time

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from gpu_support import (
    ONE_HOST,
    TWO_HOSTS_OF_TWO,
    keep_busy,
    loss_of,
    make_model,
    require_gpus,
    train,
    weights,
)
from tersum import _beside
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

SPEC = "preset:lean"
SMALL_SLICES = {"TERSUM_DEVICE_SLICE_BYTES": "16K", "TERSUM_BUCKET_BYTES": "16K"}
ONE_QUEUE = {"CUDA_DEVICE_MAX_CONNECTIONS": "1", **SMALL_SLICES}
PATIENCE = 4  # seconds, where a hang is expected


def other_library(rank):
    return "nccl" if rank.device.type == "cuda" else "simnccl"


def join(rank, backend=None, seconds=60):
    os.environ["NCCL_HOSTID"] = os.environ["TERSUM_HOST_ID"]
    timeout = datetime.timedelta(seconds=seconds)
    dist.init_process_group(backend or other_library(rank), timeout=timeout)


def late_on_rank_0(rank, calls, group=None):
    """A hook in the backward pass. It `calls` the other library, as SyncBatchNorm does."""
    word = torch.zeros(1, device=rank.device)

    def hook(_):
        time.sleep(0.15 if rank.rank == 0 else 0)  # its first slices get under way
        if calls:
            dist.all_reduce(word, group=group)

    return hook


def start(rank, way):
    model = make_model(rank.device)
    if way == "fully_shard":
        mesh = dist.init_device_mesh(rank.device.type, (rank.size,))
        for module in (model[0], model[3], model):
            torch.distributed.fsdp.fully_shard(module, mesh=mesh)
    elif way != "sync":
        if way == "buffers":
            model.register_buffer("seen", torch.zeros(3, device=rank.device))
        if way == "unused":
            model.unused = torch.nn.Parameter(torch.ones(5000, device=rank.device))
        if way in ("unused", "inside"):
            model[0].weight.register_hook(late_on_rank_0(rank, calls=way == "inside"))
        model = DistributedDataParallel(
            model, bucket_cap_mb=0.02, find_unused_parameters=way == "unused"
        )
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    if way == "sync":
        tersum.torch.sync(model, optimizer, "diloco:steps=1")
    else:
        tersum.torch.compress(model, SPEC)
    if way in ("buffers", "loss"):
        optimizer = tersum.torch.overlap(optimizer, model)
    return model, optimizer


def train_out_of_step(rank, way, group=None):
    """The last rank's gradients are late. Rank 0 then waits for them, as for a checkpoint."""
    model, optimizer = start(rank, way)
    total = torch.zeros((), device=rank.device)
    for step in range(3):
        optimizer.zero_grad()
        loss = loss_of(model, rank.device, step)
        keep_busy(rank.device, 50 if rank.rank == rank.size - 1 else 1)
        loss.backward()
        optimizer.step()
        if rank.rank == 0 and way in ("buffers", "loss"):
            optimizer.finish()
        if way != "buffers":
            dist.all_reduce(total.copy_(loss.detach()), group=group and group())
    return weights(model), total.item()


def train_in_all_ways(rank):
    join(rank)
    ways = ("plain", "unused", "inside", "buffers", "loss", "fully_shard", "sync")
    return {way: train_out_of_step(rank, way) for way in ways}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("hosts", "environment"),
    [(ONE_HOST, SMALL_SLICES), (ONE_HOST, ONE_QUEUE), (TWO_HOSTS_OF_TWO, ONE_QUEUE)],
    ids=["one_host", "one_host_one_queue", "two_hosts_one_queue"],
)
def test_no_way_of_training_hangs(job, hosts, environment):
    require_gpus(hosts)
    first, *others = job(train_in_all_ways, hosts=hosts, backend=None, environment=environment)
    for way, (found, total) in first.items():
        assert all(torch.equal(other[way][0], found) and other[way][1] == total for other in others)
    assert not torch.equal(first["plain"][0], weights(make_model("cpu")))
    assert torch.equal(first["buffers"][0], first["plain"][0])
    assert torch.equal(first["loss"][0], first["plain"][0])


def train_with_new_groups(rank):
    join(rank)
    return train_out_of_step(rank, "loss", dist.new_group)[0]


def train_without_hooks(rank):
    _beside.can_precede_calls = lambda: False  # as in PyTorch 2.11
    join(rank)
    return train_out_of_step(rank, "loss")[0]


@pytest.mark.parametrize("function", [train_with_new_groups, train_without_hooks])
def test_overlap_is_safe_with_later_groups_and_without_hooks(job, function):
    require_gpus(ONE_HOST)
    first, second = job(function, hosts=ONE_HOST, backend=None, environment=ONE_QUEUE)
    assert torch.equal(first, second)


def call_during_the_exchange(rank, cure_that_is_off, way):
    """Rank 0's gradients are ready before its call, and those of rank 1 come after it."""
    setattr(_beside, cure_that_is_off, lambda *_: None)
    join(rank, seconds=PATIENCE)
    train_out_of_step(rank, way)


@pytest.mark.parametrize(("cure", "way"), [("share_device", "inside"), ("before_calls", "loss")])
def test_without_a_cure_the_libraries_wait_for_each_other(job, device, cure, way):
    if device != "simgpu":
        pytest.skip("it would leave a card hanging")
    require_gpus(ONE_HOST)
    with pytest.raises(AssertionError, match="has not come|Timed out"):
        job(
            call_during_the_exchange, cure, way, hosts=ONE_HOST, backend=None, environment=ONE_QUEUE
        )


def train_with_a_late_group(rank, spec, is_late):
    """From the third step on, the backward pass calls the other library."""
    join(rank, "tersum")
    groups = [] if is_late else [dist.new_group(backend=other_library(rank))]
    inner = make_model(rank.device)
    model = DistributedDataParallel(inner, bucket_cap_mb=0.02)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    tersum.torch.compress(model, spec)
    train(model, optimizer, rank.device, [0, 1])
    groups = groups or [dist.new_group(backend=other_library(rank))]
    inner[0].weight.register_hook(late_on_rank_0(rank, calls=True, group=groups[0]))
    train(model, optimizer, rank.device, [2, 3, 4])
    return weights(model)


@pytest.mark.parametrize("spec", [SPEC, "qint:bits=4+ef"])
def test_a_group_of_the_other_library_may_come_after_compress(job, spec):
    require_gpus(ONE_HOST)
    options = {"hosts": ONE_HOST, "backend": None, "environment": ONE_QUEUE}
    first, second = job(train_with_a_late_group, spec, True, **options)
    assert torch.equal(first, second)
    assert torch.equal(first, job(train_with_a_late_group, spec, False, **options)[0])
