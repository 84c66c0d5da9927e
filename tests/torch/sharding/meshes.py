"""Meshes, and small models whose parameters no number of shards divides."""

import functools
import io
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard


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


def sgd(model, **options):
    return torch.optim.SGD(model.parameters(), **{"lr": 0.1, **options})


def pickled(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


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
