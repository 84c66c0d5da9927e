"""The runs behind the files in compatibility/stored/reducers. With 0343c3a, this writes them:

torchrun --nproc_per_node=2 old_reducers.py
"""

import types

import tersum.torch as tt
import torch
import torch.distributed as dist
from places import STORED
from small_models import Side, flat, sgd
from torch import nn

FOLDER = STORED / "reducers"
RUNS = ["ddp", "ddp all ranks", "ddp momentum", "fsdp", "fsdp unused"]


class Small(nn.Module):
    """Its gradients are exact on every CPU: they are its input."""

    def __init__(self, has_unused):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2048))
        self.unused = nn.Parameter(torch.zeros(64)) if has_unused else None

    def forward(self, x):
        return (self.weight * x).sum()


def start(side, run):
    net = Small("unused" in run)
    model = side.shard(net) if "fsdp" in run else side.ddp(net)
    optimizer = sgd(model, lr=0.125, momentum=0.5 if "momentum" in run else 0)
    spec = "qint:bits=4+ef" if run == "ddp" else "topk:ratio=0.02+ef"
    tt.compress(model, spec, optimizer=optimizer)
    return net, model, optimizer


def train(side, model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        x = (torch.arange(2048) ** 2 * (7 + step + 100 * side.rank) % 2039 - 1019) / 1024
        model(x.to(side.device)).backward()
        optimizer.step()


def path_of(run, rank):
    return FOLDER / f"{run.replace(' ', '_')}_{rank}.pt"


def main():
    dist.init_process_group("tersum")
    side = Side(types.SimpleNamespace(rank=dist.get_rank(), device=torch.device("cpu")))
    for run in RUNS:
        net, model, optimizer = start(side, run)
        train(side, model, optimizer, range(3))
        saved = {"tersum": tt.state_dict(model, all_ranks="all ranks" in run)}
        if "momentum" in run:
            saved["buffer"] = optimizer.state[net.weight]["momentum_buffer"].clone()
        before = flat([net.weight])
        train(side, model, optimizer, range(3, 6))
        saved["change"] = flat([net.weight]) - before
        if side.rank == 0 or "all ranks" not in run:
            torch.save(saved, path_of(run, side.rank))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
