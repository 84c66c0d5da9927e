"""A training loop whose steps and ranks are not all alike. It knows nothing of Tersum."""

import argparse
import contextlib
import importlib
import json

import torch
import torch.distributed as dist
from small_gpt import SmallGpt, batch, write_result
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("kind", choices=["ddp", "fsdp1", "fsdp2", "zero1", "zero2", "zero3"])
parser.add_argument("--device", default="cpu")
parser.add_argument("--steps", type=int, default=4)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--ballast", type=int, default=0, help="bytes that only the tenth step needs")
parser.add_argument("--uneven", action="store_true", help="ranks have one to three micro-batches")
parser.add_argument("--score", type=int, default=0, help="passes without gradients that come first")
parser.add_argument("--zero", type=json.loads, default={}, help="more options of ZeRO")
parser.add_argument("--frozen", action="store_true", help="ZeRO gets no optimizer, and only scores")
options = parser.parse_args()
kind, device = options.kind, torch.device(options.device)

dist.init_process_group("gloo" if device.type == "cpu" else "simnccl")
model = SmallGpt(width=128).to(device)
if kind == "ddp":
    model = DistributedDataParallel(model)
elif kind == "fsdp2":
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    precision = fsdp.MixedPrecisionPolicy(torch.bfloat16)
    for module in [*model.blocks, model]:
        fsdp.fully_shard(
            module, mesh=mesh, mp_policy=precision, reshard_after_forward=not options.uneven
        )
elif kind == "fsdp1":
    model = fsdp.FullyShardedDataParallel(
        model,
        sharding_strategy=fsdp.ShardingStrategy.SHARD_GRAD_OP,
        mixed_precision=fsdp.MixedPrecision(torch.bfloat16),
        device_id=device,
    )
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
if kind.startswith("zero"):
    engines = importlib.import_module("engines")
    config = {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": options.accumulate,
        "zero_optimization": {"stage": int(kind[-1]), "reduce_bucket_size": 128**2},
        "zero_force_ds_cpu_optimizer": False,
        **engines.BF16,
    }
    config["zero_optimization"].update(options.zero)
    if options.frozen:
        optimizer, options.steps = None, 0
    model = engines.deepspeed().initialize(model=model, optimizer=optimizer, config=config)[0]


def micro_batch(is_last):
    """Returns the context in which a pass that is not the last needs no other rank."""
    if options.uneven and kind == "fsdp2":
        model.set_requires_gradient_sync(is_last)
        model.set_reshard_after_backward(is_last)
    elif options.uneven and kind == "zero1":
        model.set_gradient_accumulation_boundary(is_last)
    elif options.uneven and not is_last:
        return model.no_sync()
    return contextlib.nullcontext()


def used_bytes():
    free, total = torch.accelerator.get_memory_info()
    return total - free


with torch.no_grad():
    losses = [model(batch(number).to(device)).item() for number in range(options.score)]

used = []
for step in range(options.steps):
    count = 1 + (dist.get_rank() + step) % 3 if options.uneven else options.accumulate
    for micro in range(count):
        with micro_batch(micro == count - 1):
            loss = model(batch(micro).to(device))
            ballast = torch.empty(options.ballast * (step == 9), dtype=torch.uint8, device=device)
            if kind.startswith("zero"):
                model.backward(loss)
                model.step()
            else:
                loss.backward()
        if micro == 0:
            losses.append(loss.item())
        del ballast
    if not kind.startswith("zero"):
        optimizer.step()
        optimizer.zero_grad()
    used.append(used_bytes() if device.type != "cpu" else 0)

write_result(options.folder, model, used=used, losses=losses)
dist.barrier()
