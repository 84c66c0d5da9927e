"""With the release 4c092c3 and tests/harness on the path, this writes hsdp-4c092c3.pt:

torchrun --nproc_per_node=4 write.py
"""

from pathlib import Path

import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import Sums, add_up, exact, mesh_of
from torch.distributed.fsdp import fully_shard

dist.init_process_group("tersum")
model = fully_shard(Sums(), mesh=mesh_of("cpu", (2, 2)))
tt.compress(model, "topk:ratio=0.25+ef")
add_up(model, [exact(0, dist.get_rank())])
weights = add_up(model, [exact(1, dist.get_rank())], with_b=False)
states = [None] * 4
dist.all_gather_object(states, tt.state_dict(model))
if dist.get_rank() == 0:
    torch.save({"states": states, "weights": weights}, Path(__file__).parent / "hsdp-4c092c3.pt")
dist.destroy_process_group()
