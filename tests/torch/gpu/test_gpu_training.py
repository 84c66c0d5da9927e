"""Training with tensors on GPUs gives what it gives on CPUs."""

import contextlib
import io
import re
import runpy
import sys
from pathlib import Path

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from gpu_support import (
    BOTH_PATHS,
    TWO_HOSTS,
    TWO_HOSTS_OF_TWO,
    assert_like_cpu,
    keep_busy,
    loss_of,
    make_model,
    require_gpus,
    train,
    weights,
)
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

EXAMPLE = Path(__file__).parents[3] / "examples/torch/char_transformer.py"
CPU = torch.device("cpu")


def start(way, spec, device):
    """Model and optimizer, and what saves and loads Tersum's state."""
    model = make_model(device)
    if way == "sync":
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        sync = tersum.torch.sync(model, optimizer, spec)
        return model, optimizer, sync.state_dict, sync.load_state_dict
    if way == "fully_shard":
        mesh = dist.init_device_mesh(device.type, (dist.get_world_size(),))
        for module in (model[0], model[3], model):
            torch.distributed.fsdp.fully_shard(module, mesh=mesh)
    else:
        model = DistributedDataParallel(model, bucket_cap_mb=0.02)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    if spec is not None:
        tersum.torch.compress(model, spec)
    if way == "overlap":
        optimizer = tersum.torch.overlap(optimizer, model)
    return (
        model,
        optimizer,
        lambda: tersum.torch.state_dict(model),
        lambda state: tersum.torch.load_state_dict(model, state),
    )


def train_on_both(rank, way, spec):
    results = []
    for device in (rank.device, CPU):
        model, optimizer, *_ = start(way, spec, device)
        train(model, optimizer, device, range(4))
        results.append(weights(model))
    return results


WAYS = [
    ("ddp", None),
    ("ddp", "none"),
    ("ddp", "preset:small"),
    ("ddp", "topk:ratio=0.1+ef"),
    ("ddp", "powersgd:rank=2+ef"),
    ("ddp", "threshold:tau=0.001+ef"),  # payloads that the host makes
    ("overlap", "preset:small"),
    ("fully_shard", None),
    ("fully_shard", "qint:bits=8+ef"),
    ("sync", "diloco:steps=2"),
]


@pytest.mark.ci(only=["ddp-topk*-ab", "fully_shard-qint*-ab", "sync-*-ab"])
@BOTH_PATHS
@pytest.mark.parametrize(("way", "spec"), WAYS)
def test_training_is_that_of_cpus(job, device, hosts, way, spec):
    require_gpus(hosts)
    (first, expected), (second, _) = job(train_on_both, way, spec, hosts=hosts)
    assert torch.equal(first, second)
    assert not torch.equal(expected, weights(make_model(CPU)))
    assert_like_cpu(first, expected, device)


@pytest.mark.ci
@pytest.mark.parametrize(("way", "spec"), [("ddp", None), ("overlap", "qint:bits=8+ef")])
def test_two_hosts_with_two_gpus_each(job, way, spec):
    """Each host adds first, so sums are rounded and compressed in another order than on CPUs."""
    require_gpus(TWO_HOSTS_OF_TWO)
    results = job(train_on_both, way, spec, hosts="abab")
    assert all(torch.equal(found, results[0][0]) for found, _ in results)
    assert_like_cpu(*results[0], "cuda")


def resume(rank, way, spec):
    model, optimizer, save, _ = start(way, spec, rank.device)
    train(model, optimizer, rank.device, range(3))
    file = io.BytesIO()
    torch.save((optimizer.state_dict(), model.state_dict(), save()), file)
    train(model, optimizer, rank.device, range(3, 6))
    results = [weights(model)]
    for device in (rank.device, CPU):
        model, optimizer, _, load = start(way, spec, device)
        states = torch.load(io.BytesIO(file.getvalue()), map_location="cpu")
        for function, state in zip(
            (optimizer.load_state_dict, model.load_state_dict, load), states
        ):
            function(state)
        train(model, optimizer, device, range(3, 6))
        results.append(weights(model))
    return results


@pytest.mark.ci(only=["ddp-sign+ef"])
@pytest.mark.parametrize(
    ("way", "spec"),
    [("ddp", "sign+ef"), ("overlap", "qint:bits=4+ef"), ("sync", "diloco:steps=2")],
)
def test_a_checkpoint_resumes_on_gpus_and_on_cpus(job, way, spec):
    for uninterrupted, on_gpu, on_cpu in job(resume, way, spec, hosts=TWO_HOSTS):
        assert torch.equal(on_gpu, uninterrupted)
        # Another plan: the residuals of sums are added to the ranks' own.
        assert (on_cpu - uninterrupted).norm() < 0.05 * uninterrupted.norm()


def train_with_a_call_during_the_exchange(rank):
    """A collective, and then a kernel that has never run, while gradients are in flight.

    The kernel is loaded when all streams are idle, and no other thread can launch meanwhile. So if
    rank 0's stream waited for rank 1, which waits for rank 0's gradients, neither would go on.
    """
    model, optimizer, *_ = start("overlap", "qint:bits=4+ef", rank.device)
    total = torch.ones(100, device=rank.device)
    dist.all_reduce(total)
    train(model, optimizer, rank.device, range(2))
    optimizer.zero_grad()
    loss = loss_of(model, rank.device, 2)
    keep_busy(rank.device, 100)
    loss.backward()
    optimizer.step()
    if rank.rank == 1:
        optimizer.finish()
    dist.all_reduce(total)
    return total.erf().cpu().unique().tolist(), weights(model)


@pytest.mark.ci
def test_a_kernel_can_load_while_gradients_are_in_flight(job):
    first, second = job(train_with_a_call_during_the_exchange, hosts=TWO_HOSTS, group_timeout=15)
    assert first[0] == second[0] == [1.0]
    assert torch.equal(first[1], second[1])


def load_a_kernel_behind_a_call(rank):
    """The call's stream waits for the engine, which must not need CUDA to let it go on."""
    total = torch.ones(100, device=rank.device)
    dist.all_reduce(total)
    keep_busy(rank.device, 1)
    keep_busy(rank.device, 100)
    dist.all_reduce(total)
    return total.sqrt().cpu().unique().tolist()


def test_a_kernel_can_load_while_a_call_is_in_flight(job):
    assert job(load_a_kernel_behind_a_call, hosts=TWO_HOSTS, group_timeout=15) == [[2.0]] * 2


def run_example(rank, arguments):
    """(loss, checksum of the weights) of each training, as rank 0 prints them."""
    sys.argv = [str(EXAMPLE), "--device", rank.device.type, "--steps", "3", "--batch", "2"]
    sys.argv += arguments
    with contextlib.redirect_stdout(io.StringIO()) as output:
        runpy.run_path(str(EXAMPLE), run_name="__main__")
    return re.findall(r"in the end ([0-9.]+);.* weights (\w+)", output.getvalue())


@pytest.mark.parametrize("overlap", ["--no-overlap", "--overlap"])
def test_the_transformer_of_the_example_trains_on_two_hosts(job, device, overlap, tmp_path):
    specs = ["none", "preset:small", "preset:lean"]
    arguments = ["--compressors", *specs, overlap, f"--plot={tmp_path}/loss.svg"]
    found, expected = (
        job(run_example, arguments, hosts=TWO_HOSTS, backend=None, device=where)[0]
        for where in (device, "cpu")
    )
    assert len(set(found)) == len(expected) == len(specs)
    if device == "simgpu":
        assert found == expected
    for (loss, _), (loss_on_cpu, _) in zip(found, expected):
        assert float(loss) == pytest.approx(float(loss_on_cpu), rel=0.01)
