"""What the tests with tensors on GPUs share. They run with --device simgpu or --device cuda."""

import datetime
import os

import pytest
import torch
import torch.distributed as dist
from torch import nn

# Ranks in one host use each other's GPU memory; ranks in two go through host memory.
ONE_HOST, TWO_HOSTS, TWO_HOSTS_OF_TWO = "aa", "ab", "aabb"
BOTH_PATHS = pytest.mark.parametrize("hosts", [ONE_HOST, TWO_HOSTS])


def require_gpus(hosts):
    """The ranks of one host need a GPU each."""
    needed = max(hosts.count(host) for host in hosts)
    if torch.accelerator.device_count() < needed:
        pytest.skip(f"needs {needed} GPUs")


def join_beside_nccl(rank):
    """Makes the default group with NCCL, or with its stand-in. The ranks may share one card."""
    os.environ.update(NCCL_HOSTID=f"rank-{rank.rank}", NCCL_NET="Socket")
    os.environ["LOCAL_RANK"] = str(rank.device.index)
    interface = "eth0" if os.path.exists("/sys/class/net/eth0") else "lo"
    os.environ.setdefault("NCCL_SOCKET_IFNAME", interface)
    backend = "nccl" if rank.device.type == "cuda" else "simnccl"
    dist.init_process_group(backend, timeout=datetime.timedelta(seconds=120))


def keep_busy(device, milliseconds):
    """What comes into the current stream now runs that much later."""
    if device.type == "simgpu":
        torch.simgpu.sleep(milliseconds)
    else:
        torch.cuda._sleep(milliseconds * 2_000_000)


def has_context(device_type, index):
    if device_type == "simgpu":
        return torch.simgpu.has_context(index)
    return torch._C._cuda_hasPrimaryContext(index)


def make_model(device):
    torch.manual_seed(0)
    layers = [nn.Linear(64, 96), nn.LayerNorm(96), nn.Tanh(), nn.Linear(96, 96), nn.GELU()]
    return nn.Sequential(*layers, nn.Linear(96, 8)).to(device)


def loss_of(model, device, step):
    generator = torch.Generator().manual_seed(1000 * step + dist.get_rank())
    inputs = torch.randn(16, 64, generator=generator).to(device)
    return model(inputs).float().sub(inputs[:, :8]).square().mean()


def train(model, optimizer, device, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, device, step).backward()
        optimizer.step()


def weights(model):
    tensors = [getattr(p, "full_tensor", p.detach)() for p in model.parameters()]
    return torch.cat([tensor.detach().flatten().cpu() for tensor in tensors])


def assert_like_cpu(found, expected, device_type):
    """The simulated GPU computes with the CPU's kernels. A card rounds in its own way."""
    if device_type == "simgpu":
        assert torch.equal(found, expected), (found - expected).abs().max()
    else:
        assert (found - expected).norm() < 0.02 * expected.norm()
