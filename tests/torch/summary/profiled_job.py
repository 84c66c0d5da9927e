"""Trains under torch.profiler, and saves its trace and the answer of tersum-status in a folder."""

import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

folder, status_tool = Path(sys.argv[1]), sys.argv[2]
dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 256))
mesh = dist.init_device_mesh("cpu", (2,))
for module in *model, model:
    fully_shard(module, mesh=mesh)
optimizer, inputs = torch.optim.SGD(model.parameters(), 0.01), torch.randn(4, 256)
with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
    for _ in range(4):
        for _ in range(2):
            model(inputs).square().mean().backward()
        optimizer.step()
    early = model[0](inputs)  # The profiler stops while the next layer's all-gather is in flight.
model(inputs).sum().backward()
if dist.get_rank() == 0:
    profile.export_chrome_trace(str(folder / "profile.json"))
    (folder / "status.json").write_bytes(subprocess.check_output([status_tool, "--json"]))
dist.barrier()
