"""The model, its data and the loop. Gradients are the input, so every CPU computes the same."""

import dataclasses
from pathlib import Path

import torch
from torch import nn

MIDDLE, STEPS = 5, 10
SIDE = 16
LAYER = SIDE * SIDE + SIDE
TOPK, QINT, SIGN = "topk:ratio=0.1+ef", "qint:bits=4+ef", "sign+ef"
LIMIT = 12.0  # of clipping: a little below the length of a usual average


@dataclasses.dataclass
class Run:
    rank: int
    folder: Path  # of the program's state
    resumes: bool
    old_numbers: dict  # keywords with which today's compress() keeps the numbers of f07fd35

    @property
    def steps(self):
        return range(MIDDLE if self.resumes else 0, STEPS)

    @property
    def own_file(self):
        return self.folder / f"{self.rank}.pt"


def gradient(rank, step):
    """Between -1 and 1, with a spike before the middle and one after it."""
    places = torch.arange(2 * LAYER) + 3
    values = (places**2 * (7 + step + 100 * rank) + 31 * places**3) % 8191 - 4095
    return values / (128 if step in (MIDDLE - 1, MIDDLE + 2) else 4096)


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(SIDE, SIDE))
        self.bias = nn.Parameter(torch.zeros(SIDE))

    def forward(self, x):
        return (self.weight * x[:-SIDE].view(SIDE, SIDE)).sum() + (self.bias * x[-SIDE:]).sum()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = Layer(), Layer()

    def forward(self, x):
        return self.first(x[:LAYER]) + self.second(x[LAYER:])


def sgd(model, momentum=0.0):
    return torch.optim.SGD(model.parameters(), lr=0.125, momentum=momentum)


def weights_of(model):
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([p.detach().flatten() for p in whole])


def sharded(shape):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
    model = Net()
    fully_shard(model.first, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def new_scaler():
    """It grows in the step before the middle."""
    return torch.amp.GradScaler("cpu", 16.0, growth_interval=2)


def train(run, model, optimizer, save=None, scaler=None, clip=False):
    """With a scaler, rank 1 overflows in step 2."""
    for step in run.steps:
        if step == MIDDLE and save and not run.resumes:
            save()
        optimizer.zero_grad()
        loss = model(gradient(run.rank, step))
        if scaler:
            scaler.scale(loss * (float("inf") if (run.rank, step) == (1, 2) else 1)).backward()
        else:
            loss.backward()
        if clip:
            if scaler:
                scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), LIMIT)
        if scaler:
            scaler.step(optimizer)
            scaler.update()
        else:
            optimizer.step()


def checkpoint(run, *parts, by_rank_0=False):
    """Loads the parts if the run resumes. Returns the function that saves them."""
    path = run.folder / "0.pt" if by_rank_0 else run.own_file
    if run.resumes:
        for part, state in zip(parts, torch.load(path, weights_only=False)):
            part.load_state_dict(state)

    def save():
        states = [part.state_dict() for part in parts]
        if run.rank == 0 or not by_rank_0:
            torch.save(states, path)

    return save


class Local:
    """This rank's part of a sharded model, without PyTorch's own pickles of a mesh."""

    def __init__(self, model):
        self.parts = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]

    def state_dict(self):
        return [part.detach().clone() for part in self.parts]

    @torch.no_grad()
    def load_state_dict(self, state):
        for part, saved in zip(self.parts, state):
            part.copy_(saved)
