"""Trains with Horovod's interface or with elastic(), as the argument says.

Rank 0 kills itself when there are two ranks. Training ends when there are two again.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch

model = torch.nn.Linear(4, 1)  # each process begins with other numbers
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
STEPS = 3  # with two ranks, before the kill and after it


def step(optimizer):
    optimizer.zero_grad()
    model(torch.randn(2, 4)).square().sum().backward()
    optimizer.step()


def goes_on(rank, size, together):
    """After a step, which `together` has counted if two ranks made it."""
    if rank == 0 and together == STEPS and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.05 if size == 1 else 0)
    return together < 2 * STEPS


def with_horovod():
    import horovod.torch as hvd

    hvd.init()
    averaging = hvd.DistributedOptimizer(optimizer, model.named_parameters())

    @hvd.elastic.run
    def run(state):
        while goes_on(hvd.rank(), hvd.size(), state.together):
            step(averaging)
            state.together += hvd.size() - 1
            state.commit()

    run(hvd.elastic.TorchState(model, averaging, together=0))
    assert hvd.cross_size() == 2
    return hvd.rank()


class Count:
    together = 0

    def state_dict(self):
        return {"together": self.together}

    def load_state_dict(self, state):
        self.together = state["together"]


def with_elastic():
    import tersum.torch

    count = Count()
    job = tersum.torch.elastic(model, optimizer, state={"count": count})
    for _ in job.batches(range(100_000), batch_size=1):
        rank, size = job.rank, job.size
        count.together += size - 1
        step(optimizer)
        if not goes_on(rank, size, count.together):
            break
    return rank


last_rank = {"horovod": with_horovod, "elastic": with_elastic}[sys.argv[1]]()
print(f"rank {last_rank} has {model.weight.tolist()}")
