"""When a call on GPU tensors fails, nothing goes on with its results."""

import datetime
import os
import signal
import time

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from gpu_support import BOTH_PATHS, loss_of, make_model, require_gpus, train, weights
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

BLOCKING = {"TORCH_NCCL_BLOCKING_WAIT": "1"}


def capture_stderr(folder, rank):
    os.dup2(os.open(folder / f"stderr-{rank.rank}", os.O_WRONLY | os.O_CREAT), 2)


def die_later(launched):
    while not launched.exists():
        time.sleep(0.05)
    time.sleep(1)  # A peer whose calls block is inside them by then.
    os.kill(os.getpid(), signal.SIGKILL)


def train_until_the_peer_dies(rank, way, folder):
    """Saves the weights after each step. Returns the error, and whether they are still the last."""
    capture_stderr(folder, rank)
    model = make_model(rank.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if way == "sync":
        tersum.torch.sync(model, optimizer, "bsp")
    else:
        model = DistributedDataParallel(model)
    if way in ("compress", "overlap"):
        tersum.torch.compress(model, "qint:bits=8+ef")
    if way == "overlap":
        optimizer = tersum.torch.overlap(optimizer, model)
    parameters = [parameter.detach() for parameter in model.parameters()]
    train(model, optimizer, rank.device, range(3))
    last = weights(model)
    loss = loss_of(model, rank.device, 3)
    if rank.rank == 1:
        loss.item()
        die_later(folder / "launched")
    try:
        optimizer.zero_grad()
        if way != "ddp" or BLOCKING.keys() <= os.environ.keys():
            (folder / "launched").touch()
        loss.backward()
        (folder / "launched").touch()
        optimizer.step()
        torch.save(weights(model), folder / "checkpoint")
    except Exception as error:
        now = torch.cat([parameter.flatten().cpu() for parameter in parameters])
        return str(error), torch.equal(now, last)
    return "no error", False


@pytest.mark.ci(only=["aa"])
@BOTH_PATHS
def test_plain_ddp_ends_the_process_before_anything_is_saved(job, hosts, tmp_path):
    require_gpus(hosts)
    results = job(train_until_the_peer_dies, "ddp", tmp_path, hosts=hosts, may_die=(0, 1))
    assert results == [1, -signal.SIGKILL]
    assert not (tmp_path / "checkpoint").exists()
    message = (tmp_path / "stderr-0").read_text()
    assert "rank 1" in message
    assert "TORCH_NCCL_BLOCKING_WAIT=1" in message


@pytest.mark.ci(only=["ddp-aa"])
@BOTH_PATHS
@pytest.mark.parametrize("way", ["ddp", "compress", "overlap", "sync"])
def test_an_exception_leaves_the_weights_as_they_were(job, hosts, way, tmp_path):
    require_gpus(hosts)
    (error, is_unchanged), _ = job(
        train_until_the_peer_dies,
        way,
        tmp_path,
        hosts=hosts,
        may_die=(1,),
        environment=BLOCKING if way == "ddp" else None,
    )
    assert "rank 1" in error
    assert is_unchanged
    assert not (tmp_path / "checkpoint").exists()


def call_alone(rank, then, folder):
    """Rank 1 is alive, and never comes."""
    capture_stderr(folder, rank)
    tensor = torch.ones(100, device=rank.device)
    dist.all_reduce(tensor)
    tensor.cpu()
    if rank.rank == 1:
        while not (folder / "over").exists() and "failed" not in (folder / "stderr-0").read_text():
            time.sleep(0.05)
        return None
    if then != "abort":
        dist.group.WORLD.set_timeout(datetime.timedelta(seconds=0.5))
    work = dist.all_reduce(tensor, async_op=True)
    try:
        if then == "wait later":
            while not work.is_completed():
                time.sleep(0.05)
        work.wait()
        if then == "abort":
            dist.group.WORLD.abort()
            tensor.cpu()
        else:
            dist.destroy_process_group()
    except dist.DistBackendError as error:
        return str(error)
    finally:
        (folder / "over").touch()
    return "no error"


@BOTH_PATHS
def test_a_failure_that_nothing_relies_on_yet_is_an_exception(job, hosts, tmp_path):
    require_gpus(hosts)
    error, _ = job(call_alone, "wait later", tmp_path, hosts=hosts)
    assert "rank 1" in error
    assert "500 ms" in error


@BOTH_PATHS
def test_a_failure_of_the_last_call_is_reported(job, hosts, tmp_path):
    require_gpus(hosts)
    status, _ = job(call_alone, "destroy", tmp_path, hosts=hosts, may_die=(0,))
    assert status == 1
    assert "rank 1" in (tmp_path / "stderr-0").read_text()


@BOTH_PATHS
def test_a_rank_that_aborts_its_group_lives_on(job, hosts, tmp_path):
    require_gpus(hosts)
    assert job(call_alone, "abort", tmp_path, hosts=hosts) == ["no error", None]
