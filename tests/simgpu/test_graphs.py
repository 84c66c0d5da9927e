"""The PyTorch device "simgpu" captures a training step into a graph, and replays it."""

from typing import Any

import pytest
import torch
import torch.distributed as dist
from rank_processes import Rank
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh


def train(rank: Rank, entry: str, is_captured: bool) -> list[list[float]]:
    """Returns the losses of five steps, of which the last three may be replays, and the weights."""
    torch.manual_seed(0)
    model: Any = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8)).to(rank.device)
    torch.manual_seed(rank.rank)
    batches, inputs = torch.randn(5, 2, 8), torch.zeros(2, 8, device=rank.device)
    side, graph, losses = torch.Stream(rank.device), torch.simgpu.CUDAGraph(), []
    side.wait_stream(torch.simgpu.current_stream())

    def step() -> torch.Tensor:
        optimizer.zero_grad()
        loss = model(inputs).square().mean()
        loss.backward()
        optimizer.step()
        return loss.detach()

    with side:  # As on a card, DDP must be made outside of the default stream.
        if entry == "ddp":
            model = nn.parallel.DistributedDataParallel(model)
        else:
            mesh = init_device_mesh(rank.device.type, (dist.get_world_size(),))
            for module in (model[0], model[2], model):
                fsdp.fully_shard(module, mesh=mesh)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        for number, batch in enumerate(batches):
            if is_captured and number == 2:
                with torch.simgpu.graph(graph, stream=side):
                    assert torch.simgpu.is_current_stream_capturing()
                    loss = step()
            inputs.copy_(batch)
            if is_captured and number >= 2:
                graph.replay()
            else:
                loss = step()
            losses.append(loss.item())
        assert not torch.simgpu.is_current_stream_capturing()
        shards = (getattr(one, "_local_tensor", one) for one in model.parameters())
        return [losses, *(one.detach().flatten().tolist() for one in shards)]


def train_both_ways(rank: Rank, entry: str) -> list[Any]:
    return [train(rank, entry, is_captured) for is_captured in (False, True)]


@pytest.mark.parametrize("entry", ["fsdp2", "ddp"])
def test_replays_give_the_bits_of_plain_steps(job: Any, entry: str) -> None:
    for plain, replayed in job(train_both_ways, entry, backend="simnccl"):
        assert replayed == plain and len(set(plain[0])) == 5


def spoil_captures(rank: Rank) -> None:
    tensor = torch.ones(4, device=rank.device)

    def free() -> None:
        kept.clear()
        torch.simgpu.empty_cache()

    for call in (free, torch.simgpu.synchronize, tensor.tolist):
        graph, kept = torch.simgpu.CUDAGraph(), [torch.ones(1000, device=rank.device)]
        with (
            pytest.raises(RuntimeError, match="previous error during capture"),
            torch.simgpu.graph(graph),
            pytest.raises(RuntimeError, match="not permitted when stream is capturing"),
        ):
            tensor.add_(1)
            call()
        with pytest.raises(RuntimeError, match="needs a capture"):
            graph.replay()
    assert tensor.tolist() == [1] * 4


def test_a_free_or_a_synchronisation_fails_the_capture(job: Any) -> None:
    job(spoil_captures, ranks=1, backend=None)
