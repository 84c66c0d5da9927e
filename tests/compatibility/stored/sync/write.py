"""Has written the files beside it, with Tersum at commit 0343c3a on Python's path:

torchrun --nproc_per_node=2 write.py
"""

import copy
import sys
from pathlib import Path

import tersum.horovod.torch as hvd
import tersum.torch as tt
import torch
import torch.distributed as dist

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parents[2] / "torch/sync"))
from sync_support import mlp, sgd, train  # noqa: E402

dist.init_process_group("tersum")
hvd.init()
rank = dist.get_rank()
methods = {"diloco": "diloco:steps=4", "head": "diloco:steps=4", "sgp": "sgp", "horovod": None}
for name, method in methods.items():
    model = mlp()
    optimizer = sgd(model[2:] if name == "head" else model, momentum=0.9)
    if method:
        parts = model, optimizer, tt.sync(model, optimizer, method)
    else:
        compression = hvd.Compression.spec("none")
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression)
        parts = model, optimizer
    train(model, optimizer, rank, range(6))
    states = copy.deepcopy([part.state_dict() for part in parts])
    end = train(model, optimizer, rank, range(6, 12))
    torch.save({"states": states, "end": end}, HERE / f"{name}-{rank}.pt")
dist.destroy_process_group()
