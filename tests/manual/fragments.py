"""Runs the guide's Python blocks that are no whole scripts, as one rank of a job.

usage: fragments.py FILE     a JSON object with the code of each section
"""

import json
import sys
from pathlib import Path

import tersum.torch
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel


class Model(torch.nn.Module):
    """It returns its loss."""

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(128, 128) for _ in range(3))

    def forward(self, x):
        for layer in self.layers:
            x = layer(x)
        return x.square().mean()


def names():
    """What a section takes for granted."""
    torch.manual_seed(0)
    model = Model()
    torch.manual_seed(dist.get_rank())
    return {
        "torch": torch,
        "dist": dist,
        "tersum": tersum,
        "DistributedDataParallel": DistributedDataParallel,
        "device": torch.device("cpu"),
        "model": model,
        "optimizer": torch.optim.AdamW(model.parameters()),
        "batches": torch.randn(8, 4, 128),
    }


def check(model, optimizer, batches, reducer=None, sync=None, **_):
    """What a section has set up trains: on few bytes, and to the same weights on all ranks."""
    if not (reducer or sync):
        return
    for batch in batches:
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()
    if sync:
        sync.average()
    counters = (reducer or sync).statistics()
    bypassed = counters.get("bypassed_bytes", 0)
    assert 0 < counters["sent_bytes"] - bypassed < (counters["dense_bytes"] - bypassed) / 4, (
        counters
    )
    for parameter in model.parameters():
        own = parameter.full_tensor() if isinstance(parameter, DTensor) else parameter
        first = own.detach().clone()
        dist.broadcast(first, 0)
        assert torch.equal(own, first)
    (reducer or sync).close()


def main():
    dist.init_process_group("gloo")
    for section, code in json.loads(Path(sys.argv[1]).read_text()).items():
        given = names()
        exec(compile(code, section, "exec"), given)
        check(**given)
        dist.barrier()
        print(f"ran {section}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
