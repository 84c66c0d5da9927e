"""A job with preset:lean loads none of the code that only other features need."""

import json
import os
import subprocess
import sys
from pathlib import Path

from ports import free_port

MAX_LINES = 30_000
OPTIONAL = {"_feedback", "_sync", "_model_sync", "_elastic", "_optim", "synced"}
# The tests' own ranks are forked from a process that has imported more, so this one starts anew.
PROGRAM = """
import io, json, os, sys, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

rank = os.environ["RANK"] = "0" if os.fork() else "1"
dist.init_process_group("gloo")
import tersum.torch
mesh = dist.init_device_mesh("cpu", (2,))
for wrap in lambda net: fully_shard(net, mesh=mesh), torch.nn.parallel.DistributedDataParallel:
    model = wrap(torch.nn.Linear(256, 256))
    optimizer = torch.optim.AdamW(model.parameters())
    for x in torch.randn(2, 8, 256):
        optimizer.zero_grad(), model(x).square().mean().backward(), optimizer.step()
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
        dcp.save(state, checkpoint_id="folder"), dcp.load(state, checkpoint_id="folder")
        model.load_state_dict(state["model"]), optimizer.load_state_dict(state["optimizer"])
    tersum.torch.load_state_dict(model, tersum.torch.state_dict(model))
    counters = tersum.torch.statistics(model)
    assert counters["sent_bytes"] < counters["dense_bytes"]
files = {name: getattr(module, "__file__", None) for name, module in list(sys.modules.items())}
files = {name: file for name, file in files.items() if name.startswith("tersum") and file}
dist.destroy_process_group()
if rank == "0":
    json.dump(files, open("modules.json", "w"))
    assert os.wait()[1] == 0
"""


def test_the_main_job_imports_no_feedback_sync_elastic_jobs_or_optimizers(tmp_path):
    variables = {"TERSUM_AUTO": "preset:lean", "TERSUM_COMPRESSOR": "preset:lean"}
    variables.update(WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))
    variables.update(OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo", TERSUM_INTERFACE="lo")
    command, environment = [sys.executable, "-c", PROGRAM], {**os.environ, **variables}
    subprocess.run(command, env=environment, cwd=tmp_path, check=True, timeout=300)
    files = json.loads((tmp_path / "modules.json").read_text())
    assert "tersum.torch._frameworks.fsdp2.gradients" in files
    optional = [name for name in files if not OPTIONAL.isdisjoint(name.split("."))]
    assert optional == []
    sources = [Path(file) for file in files.values() if file.endswith(".py")]
    assert sum(len(file.read_text().splitlines()) for file in sources) <= MAX_LINES
