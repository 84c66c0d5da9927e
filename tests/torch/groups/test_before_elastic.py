"""A call before elastic() is refused if the job would lose it, and only then."""

import pytest
import tersum.torch
import torch
from ports import free_port
from tersum.torch import _launcher
from torch import nn
from torch.distributed import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

SECRET = {"TERSUM_SECRET": "of the test"}


def made(kind="ddp"):
    model = nn.Linear(64, 64)
    if kind == "ddp":
        model = DistributedDataParallel(model)
    elif kind == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    return model, torch.optim.SGD(model.parameters(), 0.1)


def step(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(4, 64)).sum().backward()
    optimizer.step()


def train(model, optimizer, then=lambda: None):
    job = tersum.torch.elastic(model, optimizer, listen=f"127.0.0.1:{free_port()}")
    try:
        then()
        for _ in job.steps(2):
            step(model, optimizer)
        assert job.step == 2
    finally:
        job.close()


def refused(_):
    for kind in "ddp", "fsdp":
        model, optimizer = made(kind)
        tersum.torch.compress(model, "preset:lean")
        with pytest.raises(ValueError, match=r"call elastic\(\) first, and then compress\(\)"):
            train(model, optimizer)
    for kind in "ddp", "plain":
        model, optimizer = made(kind)
        tersum.torch.sync(model, optimizer, "local:steps=4")
        with pytest.raises(ValueError, match=r"call elastic\(\) first, and then sync\(\)"):
            train(model, optimizer)
    model, optimizer = made()
    tersum.torch.overlap(optimizer, model)
    with pytest.raises(ValueError, match=r"overlap\(\) was called before elastic\(\)"):
        train(model, optimizer)


def test_calls_that_would_be_lost_are_refused(job):
    job(refused, backend="gloo", environment=SECRET)


def allowed(_):
    model, optimizer = made()
    tersum.torch.compress(model, "preset:small").close()
    train(model, optimizer)
    model, optimizer = made()
    tersum.torch.sync(model, optimizer, "local:steps=4").close()
    train(model, optimizer)
    model, optimizer = made("fsdp")
    tersum.torch.compress(model, "bf16")
    train(model, optimizer, lambda: tersum.torch.compress(model, "preset:small"))
    _launcher.install()
    model, optimizer = made()
    step(model, optimizer)
    train(model, optimizer)


def test_calls_that_were_closed_or_are_repeated_by_the_job_are_allowed(job):
    job(allowed, backend="gloo", environment={"TERSUM_COMPRESSOR": "preset:lean", **SECRET})
