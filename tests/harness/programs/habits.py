"""Less usual ways to save a run. Each ends with the file `saved.pt` of rank 0."""

import os
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from small_gpt import SmallGpt, batch, write_result
from torch.nn.parallel import DistributedDataParallel

folder, habit = sys.argv[1:]


def steps(model, optimizer):
    for step in range(2):
        optimizer.zero_grad()
        model(batch(step)).backward()
        optimizer.step()


def train():
    model = DistributedDataParallel(SmallGpt(32))
    optimizer = torch.optim.AdamW(model.parameters())
    steps(model, optimizer)
    if habit == "new optimizer":
        optimizer = torch.optim.AdamW(model.parameters())
        steps(model, optimizer)
    elif habit == "rollback":
        state = {"optimizer": optimizer.state_dict()}
        dcp.save(state, checkpoint_id=f"{folder}/dcp")
        dcp.load(state, checkpoint_id=f"{folder}/dcp")
        optimizer.load_state_dict(state["optimizer"])
    state = optimizer.state_dict()
    if habit == "stale":
        steps(model, optimizer)
    write_result(folder, model)
    return state


dist.init_process_group("gloo")
state = train()
if habit == "failure":
    if dist.get_rank() == 1:
        sys.exit(3)
    dist.barrier()
if dist.get_rank() == 0:
    torch.save(state, os.path.join(folder, "saved.pt"))
