"""On a GPU, only the time for which the compute stream runs out of work counts as exposed."""

import time

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum._steps import meter
from torch import nn

SLEEP_MS = 1000


class Busy(torch.autograd.Function):
    """Keeps the stream busy in the backward pass."""

    @staticmethod
    def forward(_, x):
        return x.clone()

    @staticmethod
    def backward(_, gradient):
        torch.simgpu.sleep(SLEEP_MS)
        return gradient


def trains(me, is_hidden):
    """Returns the measured step time and exposed time, and the CPU's time in a backward pass."""
    layer = nn.Linear(256, 256).to(me.device)
    model = nn.parallel.DistributedDataParallel(layer)
    tersum.torch.compress(model, "preset:lean")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    x = torch.ones(4, 256, device=me.device, requires_grad=True)
    for _ in range(4):
        # The GPU computes for long after the last gradient, or else before the first.
        loss = (model(Busy.apply(x)) if is_hidden else Busy.apply(model(x))).sum()
        begin = time.monotonic()
        loss.backward()
        on_cpu = time.monotonic() - begin
        optimizer.step()
    torch.accelerator.synchronize()
    dist.barrier()
    summary = meter.summary()
    return summary.seconds, summary.exposed_seconds, on_cpu


@pytest.mark.long(only=["exposed"])
@pytest.mark.parametrize("is_hidden", [True, pytest.param(False, id="exposed")])
def test_the_gpus_own_compute_never_counts_as_a_wait(device, is_hidden):
    environment = {"TERSUM_EMULATE": "1mbit"}  # The 35 kB of a step take 0.28 s.
    results = run_ranks(trains, is_hidden, device=device, hosts="ab", environment=environment)
    seconds, exposed, on_cpu = results[0]
    assert seconds > SLEEP_MS / 1000 and on_cpu > 0.2
    assert exposed < 0.05 * seconds if is_hidden else 0.15 < exposed < on_cpu - 0.5
