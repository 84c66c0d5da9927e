"""Jobs with specs that release 1.7.0 compressed on the CPU, though their gradients were on a GPU.

With that release's simulated build and tests/harness on Python's path, this file records their
state and their next weights:

    SIMGPU_DEVICES=4 python3 moved_specs.py
"""

import copy
import io
import lzma
import os
from pathlib import Path

import tersum.horovod.torch as hvd
import tersum.torch
import torch
import torch.distributed as dist
from gpu_support import join_beside_nccl
from rank_processes import run_ranks
from torch import nn

STORED = Path(__file__).parents[2] / "compatibility/stored/gpus/9dbf852d.pt.xz"
ENVIRONMENT = {"TERSUM_COMPRESS_MIN_BYTES": "0"}
JOBS = [("ddp", "aa"), ("ddp", "aabb"), ("horovod", "aabb")]
# Under Horovod each rank had its own residuals of these. Their GPU forms share them in a host.
SHARED = ["lean+ef", "qint:block=64+ef=int8", "topk:ratio=0.5|fp16+ef"]
SPECS = [*SHARED, "qint:block=64+ef21", "dgc:ratio=0.1", "oktopk:ratio=0.1+ef", "acpsgd:rank=2+ef"]


class Given(nn.Module):
    """Its gradients are random numbers times `scale`, with the same bits on every device."""

    def __init__(self, shapes):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)

    def forward(self, seed, scale):
        generator = torch.Generator().manual_seed(seed)
        values = [torch.randn(w.shape, generator=generator) * scale for w in self.weights]
        return sum((w * x.to(w.device)).sum() for w, x in zip(self.weights, values))


class Training:
    def __init__(self, rank, interface, spec, device, group=None):
        self.rank, self.model = rank.rank, Given([(20, 16), (300,)]).to(device)
        momentum = 0.9 if spec.startswith("dgc") else 0
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1, momentum=momentum)
        if interface == "horovod":
            named, compression = self.model.named_parameters(), hvd.Compression.spec(spec)
            self.optimizer = hvd.DistributedOptimizer(self.optimizer, named, compression)
            self.forward, self.parts = self.model, [self.model, self.optimizer]
        else:
            self.forward = nn.parallel.DistributedDataParallel(self.model, process_group=group)
            reducer = tersum.torch.compress(self.forward, spec, optimizer=self.optimizer)
            self.parts = [self.model, self.optimizer, reducer]

    def train(self, steps, scale=1):
        """Returns the weights afterwards. Steps with a scale of 0 bring out the residuals."""
        for step in steps:
            self.optimizer.zero_grad()
            self.forward(100 * step + self.rank, scale).backward()
            self.optimizer.step()
        return torch.cat([p.detach().flatten().cpu() for p in self.model.parameters()])

    def state(self):
        states = [part.state_dict() for part in self.parts]
        to_cpu = torch.utils._pytree.tree_map_only(torch.Tensor, torch.Tensor.cpu, states)
        return copy.deepcopy(to_cpu)

    def load(self, states):
        for part, state in zip(self.parts, states):
            part.load_state_dict(state)


def in_job(rank, interface, function, *arguments):
    """Returns function(rank, interface, spec, *arguments) for each spec."""
    if interface == "horovod":
        os.environ.pop("LOCAL_RANK", None)
        hvd.init()
    else:
        join_beside_nccl(rank)
    results = {spec: function(rank, interface, spec, *arguments) for spec in SPECS}
    if interface == "horovod":
        hvd.barrier()
        hvd.shutdown()
    else:
        dist.barrier()
    return results


def record(rank, interface, spec):
    training = Training(rank, interface, spec, rank.device)
    saved, state = training.train(range(2)), training.state()
    weights = saved, training.train(range(2, 7), scale=0)
    return {"state": state, "weights": weights if rank.rank == 0 else None}


if __name__ == "__main__":
    options = {"device": "simgpu", "backend": None, "environment": ENVIRONMENT}
    jobs = {job: run_ranks(in_job, job[0], record, hosts=job[1], **options) for job in JOBS}
    torch.save(jobs, file := io.BytesIO())
    STORED.write_bytes(lzma.compress(file.getvalue()))
