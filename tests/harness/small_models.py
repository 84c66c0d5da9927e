"""Small models and their data, and a reference to compare with: plain PyTorch on Gloo."""

import functools
import io

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel


def mlp():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(48, 48), nn.Tanh(), nn.Linear(48, 48), nn.Tanh(), nn.Linear(48, 4)
    )


class Branch(nn.Module):
    """An MLP behind a layer that may be left out."""

    def __init__(self):
        super().__init__()
        self.body, self.extra, self.with_extra = mlp(), nn.Linear(48, 48), True

    def forward(self, x):
        return self.body(self.extra(x) if self.with_extra else x)


class Sums(nn.Module):
    """The gradient of each vector is what forward() gets for it; None leaves it unused."""

    def __init__(self, dtype=torch.float32):
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.zeros(4096, dtype=dtype)) for _ in range(2))

    def forward(self, a, b):
        return (self.a * a).sum() + (0 if b is None else (self.b * b).sum())


class Side:
    """One side of a comparison: Tersum on the rank's device, or the reference on CPUs."""

    def __init__(self, rank, is_ours=True):
        self.rank, self.is_ours = rank.rank, is_ours
        self.device = rank.device if is_ours else torch.device("cpu")
        self.group = dist.group.WORLD if is_ours else _gloo()

    def ddp(self, net, **options):
        return DistributedDataParallel(net.to(self.device), process_group=self.group, **options)

    def shard(self, net, *parts, **options):
        mesh = DeviceMesh.from_group(self.group, self.device.type)
        net.to(self.device)
        for module in (*parts, net):
            fully_shard(module, mesh=mesh, **options)
        return net

    def random(self, step, *shape):
        generator = torch.Generator().manual_seed(1000 * step + self.rank)
        return torch.randn(*shape, generator=generator).to(self.device)

    def loss(self, model, step):
        x = self.random(step, 16, 48)
        return (model(x) - x[:, :4].sin()).square().mean()

    def train(self, model, optimizer, steps):
        for step in steps:
            optimizer.zero_grad()
            self.loss(model, step).backward()
            optimizer.step()
        return flat(model.parameters())


@functools.cache
def _gloo():
    return dist.new_group(backend="gloo")


def flat(tensors):
    """All values as one vector of floats on the CPU."""
    values = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in tensors]
    values = [one.detach().cpu() for one in values]
    values = [torch.view_as_real(one) if one.is_complex() else one for one in values]
    return torch.cat([one.float().flatten() for one in values])


def sgd(model, **options):
    return torch.optim.SGD(model.parameters(), **{"lr": 0.1, **options})


def pickled(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def as_on_gloo(rank, program, *arguments, tolerance=1e-5):
    """program(side, *arguments) returns the same tensor for both sides."""
    right, got = (program(Side(rank, is_ours), *arguments) for is_ours in (False, True))
    torch.testing.assert_close(got, right, rtol=tolerance, atol=tolerance)
