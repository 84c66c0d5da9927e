"""With the quantisers without state, gradients on GPUs get the bits of gradients in host memory."""

import pytest
import tersum.torch
import torch
from gpu_support import TWO_HOSTS, TWO_HOSTS_OF_TWO
from torch import nn
from torch.nn.parallel import DistributedDataParallel

SPECS = {"lean:bits=1": 0.75, "lean:bits=2": 0.36, "preset:lean": 0.1, "preset:muon": 0.007}


class Vector(nn.Module):
    """Its gradient is what forward() gets."""

    def __init__(self, size, dtype):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(size, dtype=dtype))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


def average(rank, device, spec, dtype):
    size = 3_000_017 if rank.device.type == "cuda" else 20_017
    gradient = torch.randn(size, generator=torch.Generator().manual_seed(rank.rank)).to(dtype)
    gradient[1000:3000] = gradient[5000:9000:3] = 0
    model = DistributedDataParallel(Vector(size, dtype).to(device))
    tersum.torch.compress(model, spec)
    model(gradient.to(device)).backward()
    return model.module.weight.grad.cpu()


def on_both(rank):
    for spec, error in SPECS.items():
        for dtype in torch.float32, torch.bfloat16:
            on_gpu, on_cpu, dense = (
                average(rank, device, own, dtype).float()
                for device, own in ((rank.device, spec), ("cpu", spec), ("cpu", "none"))
            )
            assert torch.equal(on_gpu, on_cpu), (spec, dtype)
            assert error / 2 < (on_gpu - dense).norm() / dense.norm() < 2 * error


@pytest.mark.parametrize("hosts", [TWO_HOSTS, TWO_HOSTS_OF_TWO])
def test_the_bits_are_those_of_cpus(job, hosts):
    job(on_both, hosts=hosts)
