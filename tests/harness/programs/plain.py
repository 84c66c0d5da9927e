"""A training loop of any kind, which knows nothing of Tersum."""

import argparse
import importlib
import os

import torch
import torch.distributed as dist
from small_gpt import SmallGpt, batch, write_result
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("kind", help="ddp, fsdp1, fsdp2, hsdp, zero2, zero3, manual or by-hand")
parser.add_argument("--device", default="cpu")
parser.add_argument("--steps", type=int, default=4)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--hook", choices=["bf16", "own", "powersgd"])
parser.add_argument("--ballast", type=int, default=0, help="bytes that each step needs briefly")
parser.add_argument("--resume", action="store_true", help="before the process group exists")
parser.add_argument("--teacher", action="store_true")
options = parser.parse_args()
kind, device = options.kind, torch.device(options.device)

raw = model = SmallGpt(width=128).to(device)
optimizer = None if kind == "by-hand" else torch.optim.AdamW(raw.parameters(), 1e-5)
first, saved = 0, os.path.join(options.folder, "saved.pt")
if options.resume:
    first, weights, state = torch.load(saved)
    raw.load_state_dict(weights)
    optimizer.load_state_dict(state)
dist.init_process_group("gloo" if device.type == "cpu" else "simnccl")
size = dist.get_world_size()


def sharded(net):
    shape = (2, size // 2) if kind == "hsdp" else (size,)
    mesh = init_device_mesh(
        device.type, shape, mesh_dim_names=("replicate", "shard")[-len(shape) :]
    )
    for module in [*net.blocks, net]:
        fsdp.fully_shard(module, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16))
    return net


def own_hook(_, bucket):
    return default_hooks.allreduce_hook(None, bucket)


if kind == "ddp":
    model = DistributedDataParallel(raw)
    if options.hook == "powersgd":
        state = powerSGD_hook.PowerSGDState(None)  # Once it compresses, it can hang with Gloo.
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif options.hook:
        hooks = {"bf16": default_hooks.bf16_compress_hook, "own": own_hook}
        model.register_comm_hook(None, hooks[options.hook])
elif kind in ("fsdp2", "hsdp"):
    optimizer = torch.optim.AdamW(sharded(model).parameters(), 1e-5)
elif kind == "fsdp1":
    precision = fsdp.MixedPrecision(torch.bfloat16)
    model = fsdp.FullyShardedDataParallel(raw, device_id=device, mixed_precision=precision)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
elif kind.startswith("zero"):
    engines = importlib.import_module("engines")
    config = {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": options.accumulate,
        "zero_optimization": {"stage": int(kind[-1]), **(engines.SHARDED if "3" in kind else {})},
        **engines.BF16,
    }
    model = engines.deepspeed().initialize(model=raw, optimizer=optimizer, config=config)[0]
teacher = sharded(SmallGpt(width=128).to(device).requires_grad_(False)) if options.teacher else None

used = []
for step in range(first, options.steps):
    for micro in range(options.accumulate):
        text = batch(step * options.accumulate + micro).to(device)
        loss = model(text) if teacher is None else model(text) + teacher(text)
        torch.empty(options.ballast, dtype=torch.uint8, device=device)
        if kind.startswith("zero"):
            model.backward(loss)
            model.step()
        else:
            loss.backward()
    for parameter in model.parameters() if kind in ("manual", "by-hand") else ():
        dist.all_reduce(parameter.grad)
        if kind == "by-hand":
            parameter.data -= 1e-3 * parameter.grad
    if kind != "by-hand" and not kind.startswith("zero"):
        optimizer.step()
    model.zero_grad()
    os.write(2, f"step {step} is done\n".encode() * (dist.get_rank() == 0))
    if device.type != "cpu":
        free, total = torch.accelerator.get_memory_info()
        used.append(total - free)
    if kind == "ddp" and step == 1 and dist.get_rank() == 0 and not options.resume:
        torch.save((step + 1, raw.state_dict(), optimizer.state_dict()), saved)

write_result(options.folder, model, used=used)
dist.barrier()
