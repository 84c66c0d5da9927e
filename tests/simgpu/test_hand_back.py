"""TERSUM_AUTO hands a model back to its backend when the program captures the model's step."""

import importlib

import pytest
import torch
import torch.distributed as dist
from rank_processes import collect_until
from torch import nn
from torch.distributed import fsdp
from unchanged import LEAN, LEFT, TAKEN, run

pytestmark = pytest.mark.long

WIDTH, CAPTURED = 128, "because the program captures the model in a CUDA graph"
FIXED = {"TERSUM_COMPRESSOR": LEAN}


def library_bytes():
    return torch.simgpu.ledger().device - torch.accelerator.memory_reserved()


def trained(rank, kind, plain_steps, captures_its_step=True):
    """The optimizer sleeps until the capture, so that the replays begin with the plain weights."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)).to("simgpu")
    torch.manual_seed(rank)
    inputs = torch.randn(2, WIDTH).to("simgpu")
    side, graph = torch.Stream("simgpu"), torch.simgpu.CUDAGraph()
    side.wait_stream(torch.simgpu.current_stream())

    def step(updates):
        model(inputs).square().mean().backward()
        if updates:
            optimizer.step()
        optimizer.zero_grad()

    with side:
        if kind == "ddp":
            model = nn.parallel.DistributedDataParallel(model)
        else:
            mesh = dist.init_device_mesh("simgpu", (dist.get_world_size(),))
            for module in model[0], model[2], model:
                fsdp.fully_shard(module, mesh=mesh)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(plain_steps):
            step(updates=False)
        if captures_its_step:
            with torch.simgpu.graph(graph, stream=side):
                step(updates=True)
            assert collect_until(lambda: library_bytes() == 0)
            for _ in range(2):
                graph.replay()
        else:
            if rank == 0:
                with torch.simgpu.graph(graph, stream=side):
                    inputs.mul_(2)
            step(updates=True)
            assert importlib.import_module("tersum.torch").statistics(model)["steps"] == 2
        return [getattr(one, "_local_tensor", one).detach().cpu() for one in model.parameters()]


def with_residuals(rank, kind):
    """The gradients do not depend on the weights. The last pass before the capture is cleared."""
    torch.manual_seed(0)
    model = nn.Linear(WIDTH, WIDTH).to("simgpu")
    torch.manual_seed(rank)
    inputs, factors = torch.randn(2, 2, WIDTH).to("simgpu")
    side, graph = torch.Stream("simgpu"), torch.simgpu.CUDAGraph()
    side.wait_stream(torch.simgpu.current_stream())
    with side:
        if kind == "ddp":
            model = nn.parallel.DistributedDataParallel(model)
        else:
            fsdp.fully_shard(model, mesh=dist.init_device_mesh("simgpu", (2,)))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for step in range(3):
            (model(inputs) * factors).sum().backward()
            if step < 2:
                optimizer.step()
            optimizer.zero_grad()
        with torch.simgpu.graph(graph, stream=side):
            (model(inputs) * factors).sum().backward()
        assert collect_until(lambda: library_bytes() == 0)
        for _ in range(2):
            graph.replay()
            optimizer.step()
        return [getattr(one, "_local_tensor", one).detach().cpu() for one in model.parameters()]


def job(*arguments, variables=(), function=trained, **options):
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0", **dict(variables)}
    options.update(device="simgpu", backend="simnccl", environment=environment)
    return run(function, *arguments, **options)


@pytest.mark.ci(only=["fsdp2-1-variables0"])
@pytest.mark.parametrize(
    ("kind", "plain_steps", "variables"),
    [
        ("fsdp2", 1, {}),
        ("fsdp2", 0, {}),
        ("ddp", 2, {}),
        ("fsdp2", 1, FIXED),
        ("fsdp2", 1, {**FIXED, "TERSUM_TORCH_ACCUMULATION": "local"}),
        ("ddp", 2, FIXED),
    ],
)
def test_a_captured_step_replays_with_the_plain_bits(kind, plain_steps, variables):
    if kind == "fsdp2" and variables:
        variables = {**variables, "TERSUM_TORCH_WEIGHTS": "delta"}
    ours, plain = job(kind, plain_steps, auto=LEAN, variables=variables), job(kind, plain_steps)
    torch.testing.assert_close(ours.results, plain.results, rtol=0, atol=0)
    assert ours.said.count(CAPTURED) == 1 and (TAKEN in ours.said) == (plain_steps > 0)


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_the_first_step_after_a_capture_delivers_the_residuals(kind):
    ours = job(kind, function=with_residuals, auto="topk:ratio=0.05+ef")
    assert TAKEN in ours.said and ours.said.count(CAPTURED) == 1
    plain = job(kind, function=with_residuals).results
    torch.testing.assert_close(ours.results, plain, atol=1e-4, rtol=0)


def test_a_graph_without_the_models_collectives_changes_nothing():
    assert LEFT not in job("fsdp2", 1, False, auto=LEAN).said
