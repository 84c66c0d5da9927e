"""Trains a small network with DDP, Accelerate or DeepSpeed. It knows nothing of Tersum."""

import importlib
import sys

import torch
import torch.distributed as dist
from torch import nn


def train(how="ddp"):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(256, 256), nn.Tanh()) for _ in range(8)))
    optimizer, backward = torch.optim.AdamW(model.parameters(), 1e-5), torch.Tensor.backward
    if how == "accelerate":
        accelerator = importlib.import_module("accelerate").Accelerator()
        model, optimizer = accelerator.prepare(model, optimizer)
        backward = accelerator.backward
    elif how == "deepspeed":
        deepspeed = importlib.import_module("deepspeed")
        importlib.import_module("deepspeed.comm.torch")
        sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # It would compile.
        config = {"train_micro_batch_size_per_gpu": 4, "gradient_accumulation_steps": 2}
        config.update(bf16={"enabled": True}, zero_optimization={"stage": 2})
        model = optimizer = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
        backward = model.backward
    else:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(dist.get_rank())
    for _ in range(30):
        x = torch.randn(4, 256).to(next(model.parameters()).dtype)
        backward((model(x) - x).square().mean())
        optimizer.step()
        if how != "deepspeed":
            optimizer.zero_grad()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    train(sys.argv[-1])
