"""Meshes, and small models whose parameters no number of shards divides."""

import functools
import os

import torch
import torch.distributed as dist
from small_models import sgd
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor


@functools.cache
def mesh_of(device_type, shape, backend=None):
    """With one number a mesh of shards; with two, of replicas and shards."""
    if device_type != "cpu":
        os.environ["LOCAL_RANK"] = str(torch.accelerator.current_device_index())
    names = ("replicate", "shard")[-len(shape) :]
    ranks = torch.arange(dist.get_world_size()).view(shape)
    groups = []
    for dimension in range(len(shape)):
        for members in ranks.movedim(dimension, -1).reshape(-1, shape[dimension]).tolist():
            group = dist.new_group(members, backend=backend)
            if dist.get_rank() in members:
                groups.append(group)
    return DeviceMesh.from_group(groups, device_type, ranks, mesh_dim_names=names)


class Net(nn.Module):
    """An MLP behind a layer that may be left out. Its last bias leaves a shard empty."""

    def __init__(self, width=67):
        super().__init__()
        torch.manual_seed(0)
        self.extra, self.with_extra = nn.Linear(48, 48), True
        self.first, self.second = nn.Linear(48, width), nn.Linear(width, width)
        self.last = nn.Linear(width, 1)

    def forward(self, x):
        x = self.extra(x) if self.with_extra else x
        return self.last(self.second(self.first(x).tanh()).tanh()).float() * 1


def shard(net, mesh, **options):
    for module in net.first, net.second, net:
        fully_shard(module, mesh=mesh, **options)
    return net


def random(step, rank, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(1000 * step + rank))


def loss_of(model, step, rank=None):
    x = random(step, dist.get_rank() if rank is None else rank, 16, 48)
    x = x.to(next(model.parameters()).device)
    return (model(x) - x[:, :1].sin()).square().mean()


def train(model, optimizer, steps, rank=None):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, step, rank).backward()
        optimizer.step()
    return flat(model)


def flat(model):
    """All parameters as one vector on the CPU."""
    values = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([one.detach().cpu().float().flatten() for one in values])


class Sums(nn.Module):
    """The gradients are what forward() gets: that of `b` is twice that of `a`, or none."""

    SHAPE = (61, 70)

    def __init__(self):
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.zeros(self.SHAPE)) for _ in range(2))

    def forward(self, x, with_b=True):
        return (self.a * x).sum() + ((self.b * (2 * x)).sum() if with_b else 0)


def exact(step, rank):
    """A gradient of Sums that is the same on every CPU."""
    numbers = torch.arange(61 * 70) ** 2 * (7 + step + 100 * rank) % 2039 - 1019
    return numbers.view(Sums.SHAPE) / 1024


def add_up(model, gradients, **options):
    """Makes a step for each, so that the parameters go down by all that arrives."""
    optimizer = sgd(model, lr=1)
    for gradient in gradients:
        optimizer.zero_grad()
        model(gradient.to(model.a.device), **options).backward()
        optimizer.step()
    return flat(model)


@functools.cache
def named_mesh(device_type, backend=None, **sizes):
    """A mesh with dimensions of these names and sizes."""
    if device_type != "cpu":
        os.environ["LOCAL_RANK"] = str(torch.accelerator.current_device_index())
    overrides = dict.fromkeys(sizes, backend) if backend else None
    shape, names = tuple(sizes.values()), tuple(sizes)
    return dist.init_device_mesh(
        device_type, shape, mesh_dim_names=names, backend_override=overrides
    )


class SplitSums(Sums):
    """Tensor parallelism splits the columns of `a`, and each of its ranks has a replica of `b`."""

    def __init__(self, mesh):
        super().__init__()
        self.a = nn.Parameter(distribute_tensor(self.a.detach(), mesh, [Shard(1)]))
        self.columns = slice(35 * mesh.get_local_rank(), 35 * (mesh.get_local_rank() + 1))

    def forward(self, x, with_b=True):
        split = (self.a.to_local() * x.expand(self.SHAPE)[:, self.columns]).sum()
        return split + ((self.b * (2 * x)).sum() if with_b else 0)


def sharded_sums(kind, device_type="cpu"):
    """A model on four ranks, and this rank's place among those with other data."""
    if kind == "tensor parallel":
        mesh = named_mesh(device_type, dp=2, tp=2)
        return fully_shard(SplitSums(mesh["tp"]), mesh=mesh["dp"]), mesh["dp"].get_local_rank()
    shape = {"fsdp": (4,), "hsdp": (2, 2)}[kind]
    return fully_shard(Sums().to(device_type), mesh=mesh_of(device_type, shape)), dist.get_rank()
