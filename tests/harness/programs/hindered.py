"""Rank 0 saves between steps. The second argument says if rank 1 is "stopped" or only "slow"."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from small_gpt import write_result
from tersum._exchange import fetch

folder, how = Path(sys.argv[1]), sys.argv[2]
fetch.SILENCE = 1.0 if how == "stopped" else 3.0
dist.init_process_group("gloo")
rank, processes = dist.get_rank(), [None, None]
dist.all_gather_object(processes, os.getpid())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(512, 512))
optimizer = torch.optim.AdamW(model.parameters())


def step():
    model(torch.randn(8, 512)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


step()
if how == "stopped" and rank == 0:
    os.kill(processes[1], signal.SIGSTOP)
    try:
        torch.save(optimizer.state_dict(), folder / "without.pt")
    finally:
        os.kill(processes[1], signal.SIGCONT)
    fetch.SILENCE = 100
if how == "stopped":
    step()
if rank == 0:
    torch.save(optimizer.state_dict(), folder / "with.pt")
write_result(folder, model)
