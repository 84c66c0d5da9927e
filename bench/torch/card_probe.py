"""Checks on one real GPU what the simulated one cannot show. Each probe takes under 40 s.

    bench/netlab -M -r none -- python3 bench/torch/card_probe.py size
    TERSUM_AUTO=preset:lean bench/netlab -M -r 10gbit -- python3 bench/torch/card_probe.py busy

size: It divides the trial's time for a byte by that of the same calls with 256 MiB. A ratio beyond
    1.5 means that the trial misjudges this link.
busy: The GPU has 12 s of the program's own work before the trial, whose patience is cut to 4 s.
full: PyTorch's cache holds all but 8 MiB of the GPU when the last micro-batch of ZeRO 2 begins.

The last two pass if the job runs to its end. All ranks share GPU 0, and NCCL takes each for a host.
Without a GPU it runs on CPUs, which shows only that the script works.
"""

from __future__ import annotations

import argparse
import functools
import importlib
import itertools
import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

HAS_GPU = torch.cuda.is_available()
DEVICE, WIDTH = torch.device("cuda:0" if HAS_GPU else "cpu"), 4096 if HAS_GPU else 256
MIB, MAX = 1 << 20, dist.ReduceOp.MAX
LARGE = (256 if HAS_GPU else 32) * MIB


def settle() -> None:
    """Waits for the GPU, if there is one."""
    if HAS_GPU:
        torch.cuda.synchronize()


def layers() -> torch.nn.Module:
    """Returns a model of eight square layers."""
    return torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, device=DEVICE) for _ in range(8)))


def fastest(call: Callable[[], object], prepare: Callable[[], object] = lambda: None) -> float:
    """Returns the seconds for a byte in the fastest of five large calls, by the slowest rank."""
    times = []
    for _ in range(5):
        prepare()
        dist.all_reduce(torch.zeros(1, device=DEVICE))
        settle()
        begin = time.perf_counter()
        call()
        settle()
        dist.all_reduce(took := torch.tensor(time.perf_counter() - begin).to(DEVICE), MAX)
        times.append(float(took) / LARGE)
    return min(times[1:])


def large_calls(spec: str) -> dict[str, float]:
    """Times single large calls without the trial's code. `spec` is that of delta."""
    trial, groups, exchanges, rules, counters, delta = (
        importlib.import_module(f"tersum.torch._{name}")
        for name in "trial groups gradients.exchange gradients.rules counters weights.delta".split()
    )
    world, ranks = dist.group.WORLD, dist.get_world_size()
    torch.manual_seed(0)
    noise = torch.randn(LARGE // 2 // ranks * ranks, device=DEVICE)
    whole, found = noise.bfloat16(), {}
    rows, own = whole.chunk(ranks), whole.chunk(ranks)[dist.get_rank()]
    for name in "none", "preset:lean":
        exchange = exchanges.Exchange(groups.backend_of(world), rules.Choice.of(name), DEVICE)
        row = (len(own),), own.dtype, 0
        exchange.plan([exchanges.Declared(f"g{owner}", *row, owner) for owner in range(ranks)])
        submit = functools.partial(exchange.submit, range(ranks), rows)
        found[name] = fastest(lambda: submit().wait(), lambda: whole.copy_(noise))  # noqa: B023
    deltas = delta.Deltas(world, counters.Hosts(), counters.Counters(), {}, DEVICE, spec)
    versions = itertools.cycle([0.02 * noise, 0.02 * noise + 1e-5 * noise.roll(1)])

    def gather() -> None:
        """Gathers the weights."""
        deltas.all_gather("w", whole, own).wait()

    found[trial.CHANGED] = fastest(gather, lambda: whole.copy_(next(versions)))
    found[trial.UNCHANGED] = fastest(gather)
    deltas.close()
    found[trial.REDUCE] = fastest(lambda: dist.reduce_scatter_tensor(own, whole))
    found[trial.GATHER] = fastest(lambda: dist.all_gather_into_tensor(whole, own))
    return found


def size() -> list[str]:
    """Returns rows that compare large calls with the trial of a model of 1.1 B, for both shares."""
    trial: Any = importlib.import_module("tersum.torch._trial")
    world, model, layer = dist.group.WORLD, 2_200_000_000, 88_000_000
    shape = trial.Shape(torch.bfloat16, model, ("preset:lean",), True, False, weight_bytes=model)
    shape = shape._replace(most_bytes=200 * MIB, gradient_call=layer, weight_call=layer)
    rows = [
        "| share | call | seconds for a GB in large calls | the trial says so many times that |"
    ]
    rows.append("|---|---|---|---|")
    for spec in ("delta:share=gpu", "delta") if HAS_GPU else ("delta",):
        tried = trial.run(trial.Voters([world]), world, shape._replace(deltas=(spec,)), DEVICE)
        for name, each in large_calls(spec).items():
            rows.append(
                f"| {spec} | {name} | {1e9 * each:.4f} | {tried.seconds[name] / each:.2f} |"
            )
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
    os.environ.update(NCCL_SOCKET_NTHREADS="2", NCCL_NSOCKS_PERTHREAD="4")  # as in llm.py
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
