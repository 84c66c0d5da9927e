"""Checks on one real GPU what the simulated one cannot show. Each probe takes under 40 s.

    bench/netlab -M -r none -- python3 bench/torch/card_probe.py size
    TERSUM_AUTO=preset:lean bench/netlab -M -r 10gbit -- python3 bench/torch/card_probe.py busy

size: It divides the trial's time for a byte by that of the same calls with 256 MiB. A ratio beyond
    two means that the trial misjudges this link.
busy: The GPU has 12 s of the program's own work before the trial, whose patience is cut to 4 s.
full: PyTorch's cache holds all but 8 MiB of the GPU when the last micro-batch of ZeRO 2 begins.

The last two pass if the job runs to its end. All ranks share GPU 0, and NCCL takes each for a host.
Without a GPU it runs on CPUs, which shows only that the script works.
"""

from __future__ import annotations

import argparse
import importlib
import os
import sys
import time
from datetime import timedelta
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

HAS_GPU = torch.cuda.is_available()
DEVICE, WIDTH = torch.device("cuda:0" if HAS_GPU else "cpu"), 4096 if HAS_GPU else 256
MIB = 1 << 20


def layers() -> torch.nn.Module:
    """Returns a model of eight square layers."""
    return torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, device=DEVICE) for _ in range(8)))


def size() -> list[str]:
    """Runs two usual trials, and one with large calls. Returns the rows of their comparison."""
    trial: Any = importlib.import_module("tersum.torch._trial")
    world, large = dist.group.WORLD, (256 if HAS_GPU else 6) * MIB
    shape = trial.Shape(torch.bfloat16, 16 << 30, ("preset:lean",), True, False, deltas=("delta",))

    def seconds(**changes: int) -> Any:
        """Returns the times of a trial. Only one of a new shape is run anew."""
        return trial.run(trial.Voters([world]), world, shape._replace(**changes), DEVICE).seconds

    def count(side: Any, dtype: torch.dtype, *_: int) -> int:
        """Returns the elements of a large call."""
        return int(large // dtype.itemsize // side._unit * side._unit)

    usual = [seconds(weight_bytes=(16 << 30) + number) for number in range(2)]
    sizes = dict.fromkeys(["TERSUM_DEVICE_SLICE_BYTES", "TERSUM_DEVICE_CREDIT_BYTES"], "0")
    with (
        mock.patch.dict(trial._SETTINGS, sizes),
        mock.patch.object(trial.backend, "LONG_ENOUGH", 10),
        mock.patch.object(trial.TersumSide, "_timed_count", count),
    ):
        real = seconds(weight_bytes=16 << 30, most_bytes=large)
    rows = ["| call | seconds for a GB in large calls | the trials say so many times that |"]
    rows.append("|---|---|---|")
    for name, each in real.items():
        ratios = ", ".join(f"{one[name] / each:.2f}" for one in usual)
        rows.append(f"| {name} | {1e9 * each:.4f} | {ratios} |")
    return rows


def busy() -> list[str]:
    """Queues work that stands for a pipeline's receive, and runs the first step behind it."""
    if trial := sys.modules.get("tersum.torch._trial"):
        vars(trial)["STALL_SECONDS"] = 4
    model: Any = fully_shard(layers())
    inputs = torch.randn(8, WIDTH, device=DEVICE)
    if HAS_GPU:
        kilohertz = getattr(torch.cuda.get_device_properties(0), "clock_rate", 1.98e6)
        torch.cuda._sleep(1)  # This loads its kernel.
        torch.cuda.synchronize()
        torch.cuda._sleep(int(12e3 * kilohertz))
    model(inputs).square().mean().backward()
    return []


def fill_the_cache() -> None:
    """Lets the ranks in turn take the GPU's free memory, and give it back to PyTorch's cache."""
    blocks = [torch.empty(MIB, dtype=torch.uint8, device=DEVICE) for _ in range(64)]
    for turn in range(dist.get_world_size()):
        dist.barrier()
        if turn == dist.get_rank():
            share = (torch.cuda.mem_get_info()[0] - 8 * MIB) // (dist.get_world_size() - turn)
            blocks.append(torch.empty(share >> 21 << 21, dtype=torch.uint8, device=DEVICE))
    dist.barrier()


def full() -> list[str]:
    """Runs three micro-batches of ZeRO 2, and the last one with a full cache."""
    deepspeed = importlib.import_module("deepspeed")
    communication = importlib.import_module("deepspeed.comm.torch")
    vars(communication)["build_shm_op"] = lambda: None  # It would compile.
    model = layers()
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_accumulation_steps": 3,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": 2, "overlap_comm": False, "reduce_bucket_size": WIDTH**2},
    }
    optimizer = torch.optim.AdamW(model.parameters())
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    inputs = torch.randn(8, WIDTH, device=DEVICE, dtype=torch.bfloat16)
    for is_last in False, False, True:
        if is_last and HAS_GPU:
            fill_the_cache()
        engine.backward(engine(inputs).float().square().mean())
        if not is_last:
            engine.step()
    return []


def main() -> None:
    """Runs the probe that the command line names, and prints its table on rank 0."""
    probes = {"size": size, "busy": busy, "full": full}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("probe", choices=probes)
    name = parser.parse_args().probe
    os.environ.update(NCCL_HOSTID=f"host{os.environ['RANK']}", NCCL_NET="Socket", LOCAL_RANK="0")
    if HAS_GPU:
        torch.cuda.set_device(0)
    dist.init_process_group("nccl" if HAS_GPU else "gloo", timeout=timedelta(seconds=120))
    begin = time.monotonic()
    rows = probes[name]()
    if HAS_GPU:
        torch.cuda.synchronize()
        torch.cuda.empty_cache()
    seconds = time.monotonic() - begin
    if dist.get_rank() == 0:
        summary = ["| probe | seconds |", "|---|---|", f"| {name} | {seconds:.0f} |"]
        print("\n".join(rows or summary), flush=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
