"""A training under TERSUM_TORCH_SYNC whose replicas are known, and ways to write them."""

import io

import numpy
import torch
from rank_processes import run_ranks
from tersum.torch import _launcher
from tersum.torch._attach import attachment_of
from tersum.torch._attach.average import replicas
from torch import nn
from torch.nn.parallel import DistributedDataParallel

RANKS = 3


def run(function, *arguments, method="diloco:steps=100", backend="gloo", ranks=RANKS):
    options = {"backend": backend, "environment": {"TERSUM_TORCH_SYNC": method}}
    return run_ranks(
        _rank, function, arguments, ranks=ranks, group_timeout=30, timeout=60, **options
    )


def _rank(rank, function, arguments):
    replicas.PATIENCE = 600  # No test may need it to end, unless it says so.
    _launcher.install()
    return function(rank.rank, *arguments)


class Run:
    """In each step, rank r adds 3 to weight r."""

    def __init__(self, rank):
        self.rank, self.model = rank, nn.Sequential(nn.Linear(RANKS, 1, bias=False))
        nn.init.zeros_(self.model[0].weight)
        self.ddp = DistributedDataParallel(self.model)
        self.optimizer = torch.optim.SGD(self.ddp.parameters(), lr=3)

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.ddp(-torch.eye(RANKS)[self.rank]).sum().backward()
            self.optimizer.step()

    def own(self, steps):
        return [3 * steps * (one == self.rank) for one in range(RANKS)]

    def live(self):
        return values(self.model.state_dict())


def through_a_file(value, **options):
    torch.save(value, file := io.BytesIO(), **options)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def through_numpy(state):
    numpy.savez(file := io.BytesIO(), **{key: one.cpu().numpy() for key, one in state.items()})
    return dict(numpy.load(io.BytesIO(file.getvalue())))


def values(state):
    (weight,) = state.values()
    return weight[0].tolist()


def replicas_of(job):
    return attachment_of(job.ddp).handle.written._replicas[False]
