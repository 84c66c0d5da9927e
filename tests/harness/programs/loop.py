"""A training loop as nanoGPT has it. Rank 0 alone evaluates and saves, and nobody waits for it."""

import argparse
import importlib
import os

import torch
import torch.distributed as dist
from small_gpt import TEXT, SmallGpt, batch, write_result
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("--backend", default="gloo")
parser.add_argument("--device", default="cpu")
parser.add_argument("--steps", type=int, default=8)
parser.add_argument("--save", type=int, nargs="*", default=[], help="before these steps")
parser.add_argument("--resume", type=int)
parser.add_argument("--clip", type=float, default=1.0)
parser.add_argument("--spike", type=int, help="the step whose gradient is huge")
for switch in "each-rank", "barrier", "scaler", "sgd", "muon", "fp16-hook", "constant":
    parser.add_argument(f"--{switch}", action="store_true")
parser.add_argument("--sharded", choices=["fully_shard", "fsdp1"])
options = parser.parse_args()

dist.init_process_group(options.backend)
rank, device = dist.get_rank(), torch.device(options.device)
saves = rank == 0 or options.each_rank
model = raw = SmallGpt().to(device)
if options.sharded == "fully_shard":
    from torch.distributed.fsdp import fully_shard

    for module in [*raw.blocks, raw]:
        fully_shard(module)
elif options.sharded == "fsdp1":
    from torch.distributed.fsdp import FullyShardedDataParallel

    model = FullyShardedDataParallel(raw, device_id=device)
if options.constant:  # so that the gradient hardly changes
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
elif options.muon:
    optimizer = importlib.import_module("tersum.torch").MuonAdamW(model, 1e-3)
elif options.sgd:
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
else:
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
scaler = torch.amp.GradScaler(device.type, 256, growth_interval=2, enabled=options.scaler)


def file_of(step):
    return os.path.join(options.folder, f"{step}-{rank if options.each_rank else 0}.pt")


def save(step):
    if step in options.save and saves:
        state = {"model": raw, "optimizer": optimizer, "scaler": scaler}
        torch.save({name: one.state_dict() for name, one in state.items()}, file_of(step))
    if step in options.save and options.barrier:
        dist.barrier()


if options.resume:
    checkpoint = torch.load(file_of(options.resume), map_location=device)
    raw.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    scaler.load_state_dict(checkpoint["scaler"])
if not options.sharded:
    model = DistributedDataParallel(raw)
if options.fp16_hook:
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)

norms = []
for step in range(options.resume or 0, options.steps):
    if step % 4 == 0 and (rank == 0 or options.sharded):
        with torch.no_grad():
            model(TEXT[-4:].to(device))
    save(step)
    for micro in range(2):
        model.require_backward_grad_sync = micro == 1
        loss = model((TEXT[:8] if options.constant else batch(2 * step + micro)).to(device))
        loss = loss * (1e4 if step == options.spike else 0.5)
        scaler.scale(loss).backward()
    scaler.unscale_(optimizer)
    if options.sharded != "fsdp1":
        norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), options.clip))
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    assert optimizer.state_dict()["param_groups"][0]["lr"] > 0  # as scripts log it

with torch.no_grad():
    loss = model(TEXT[-32:].to(device)).item()
if options.sharded == "fully_shard":
    raw.reshard()
longest = max((float(getattr(n, "full_tensor", n.clone)()) for n in norms), default=0)
write_result(options.folder, model, loss=loss, longest=longest, backend=str(dist.get_backend()))
dist.destroy_process_group()
save(options.steps)
