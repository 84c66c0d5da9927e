"""Elastic jobs whose members are groups of the ranks of one run_ranks()."""

import datetime
import gc
import os

import tersum.torch as tt
import torch
import torch.distributed as dist
from ports import free_port
from tersum.torch._replicas import local
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

SAMPLES = 48
SECRET = {"TERSUM_SECRET": "of the test"}
PATIENT = {"TERSUM_HEARTBEAT_TIMEOUT_MS": "20000", "TERSUM_STATUS_PORT": "0", **SECRET}


def run(job, function, *arguments, members=2, ranks=2, **options):
    """Calls function(Host, *arguments). Each member has a default process group of its own."""
    hosts = "".join(letter * ranks for letter in "abcdef"[:members])
    ports = [free_port() for _ in range(members + 40)]
    options = {"hosts": hosts, "backend": None, "environment": PATIENT, **options}
    options["environment"] = {**SECRET, **options["environment"]}
    return job(_start, function, ranks, ports, *arguments, **options)


def _start(rank, function, ranks, ports, *arguments):
    gc.freeze()
    return function(Host(rank, ranks, ports), *arguments)


class Host:
    def __init__(self, rank, ranks, ports):
        self.device, self.ranks, self.members = rank.device, ranks, rank.size // ranks
        self.index, self.rank = divmod(rank.rank, ranks)
        self.ports = iter(ports[self.members :])
        os.environ.update(RANK=str(self.rank), WORLD_SIZE=str(ranks))
        os.environ["NCCL_HOSTID"] = str(rank.rank)  # they may share a card
        if ranks > 1:
            dist.init_process_group(
                {"cpu": "gloo", "cuda": "nccl", "simgpu": "simnccl"}[rank.device.type],
                f"tcp://127.0.0.1:{ports[self.index]}",
                datetime.timedelta(seconds=100),
                ranks,
                self.rank,
            )

    def model(self, kind, dropout=0.0, seed=0):
        """No number of ranks divides its shapes, and its last bias leaves a shard empty."""
        torch.manual_seed(seed)
        layers = nn.Linear(32, 67), nn.Tanh(), nn.Linear(67, 67), nn.Dropout(dropout)
        model = nn.Sequential(*layers, nn.Linear(67, 1)).to(self.device)
        if kind == "ddp":
            return DistributedDataParallel(model)
        if kind == "fsdp":
            mesh = DeviceMesh.from_group(dist.group.WORLD, self.device.type)
            for module in model[0], model[2], model:
                fully_shard(module, mesh=mesh)
        return model

    def elastic(self, model, optimizer, founder=0, **options):
        """Each call is another job."""
        where = "listen" if self.index == founder else "join"
        options.setdefault("min_ranks", self.members * self.ranks)
        return tt.elastic(model, optimizer, **{where: f"127.0.0.1:{next(self.ports)}"}, **options)


def loss_of(model, indices):
    inputs = torch.randn(SAMPLES, 32, generator=torch.Generator().manual_seed(1))[indices]
    inputs = inputs.to(next(model.parameters()).device)
    return (model(inputs)[:, 0] - inputs[:, 0]).square().mean()


def shards(model):
    return torch.cat([local(one).detach().flatten().cpu() for one in model.parameters()])


def weights(model):
    whole = [getattr(one, "full_tensor", one.detach)() for one in model.parameters()]
    return torch.cat([one.detach().flatten().cpu() for one in whole])


def sgd(model, rate=0.05):
    return torch.optim.SGD(model.parameters(), rate, momentum=0.9)


def step(model, optimizer, indices):
    optimizer.zero_grad()
    loss_of(model, indices).backward()
    optimizer.step()
