"""Holds the launcher's estimates and the choices of TERSUM_AUTO against measured times.

    python3 bench/torch/automatic.py estimates
    python3 bench/torch/automatic.py choices --mbit 10 1000 0
    python3 bench/torch/automatic.py alone --runs 15

bench/README.md has the method.
"""

from __future__ import annotations

import argparse
import importlib
import multiprocessing
import os
import re
import statistics
import sys
import tempfile
import time
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from sleeping_sharded import Variables, emulated_ranks, join_namespaces, netlab_ranks  # noqa: E402
from sleeping_sharded_rank import Case, import_deepspeed  # noqa: E402

LEAN = "preset:lean"
BY_HAND = {
    "none": {"TERSUM_COMPRESSOR": "none"},
    "lean": {"TERSUM_COMPRESSOR": LEAN},
    "lean, delta": {"TERSUM_COMPRESSOR": LEAN, "TERSUM_TORCH_WEIGHTS": "delta"},
    "lean, local": {"TERSUM_COMPRESSOR": LEAN, "TERSUM_TORCH_ACCUMULATION": "local"},
    "lean, delta, local": {
        "TERSUM_COMPRESSOR": LEAN,
        "TERSUM_TORCH_WEIGHTS": "delta",
        "TERSUM_TORCH_ACCUMULATION": "local",
    },
}


class Job(NamedTuple):
    """A stack of MLP blocks in bf16, and how it is trained."""

    entry: str
    width: int
    blocks: int
    passes: int = 1
    keeps_weights: bool = False  # The backward pass gathers none.
    seconds: float = 1.0  # for which steps are timed, after the first two


def _wrapped(job: Job) -> tuple[Any, torch.optim.Optimizer]:
    """Returns the model in DDP, FSDP2 or DeepSpeed, and its optimizer."""
    torch.manual_seed(0)
    width, stage = job.width, job.entry[-1]
    blocks = [
        nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width), nn.Linear(3 * width, width))
        for _ in range(job.blocks)
    ]
    model: Any = nn.Sequential(*blocks)
    if job.entry == "ddp":
        model = nn.parallel.DistributedDataParallel(model.bfloat16())
    elif job.entry == "fsdp2":
        policy, reshards = fsdp.MixedPrecisionPolicy(torch.bfloat16), not job.keeps_weights
        for module in (*blocks, model):
            fsdp.fully_shard(module, mp_policy=policy, reshard_after_forward=reshards)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    if job.entry.startswith("zero"):
        zero = {"stage": int(stage), "reduce_bucket_size": width**2}
        zero["stage3_param_persistence_threshold"] = 10**9 if job.keeps_weights else 10 * width
        zero["stage3_max_reuse_distance"] = 0
        config = {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": job.passes}
        more = {"bf16": {"enabled": True}, "zero_allow_untested_optimizer": True}
        model = sys.modules["deepspeed"].initialize(
            model=model, optimizer=optimizer, config={**config, **more, "zero_optimization": zero}
        )[0]
    return model, optimizer


def _train(job: Job) -> tuple[float, float]:
    """Returns the median seconds of a step, and of a backward pass between two barriers."""
    model, optimizer = _wrapped(job)
    is_zero, timed = job.entry.startswith("zero"), torch.zeros(1)
    steps: list[float] = []
    passes: list[float] = []
    while len(steps) < 5 or timed < job.seconds:
        begin = time.perf_counter()
        for _ in range(job.passes):
            loss = model(torch.randn(1, job.width).bfloat16()).float().square().mean()
            if job.keeps_weights:
                dist.barrier()
            start = time.perf_counter()
            model.backward(loss) if is_zero else loss.backward()
            if job.keeps_weights:
                dist.barrier()
            passes.append(time.perf_counter() - start)
            if is_zero:
                model.step()
        if not is_zero:
            optimizer.step()
            optimizer.zero_grad()
        steps.append(time.perf_counter() - begin)
        dist.all_reduce(timed.fill_(sum(steps[2:])), dist.ReduceOp.MAX)
    return statistics.median(steps[2:]), statistics.median(passes[2:])


def _rank(job: Job, variables: Variables, log: str) -> None:
    """Trains as one rank, and lets rank 0 write its times into the file `log`."""
    os.environ.update(variables)
    os.environ.setdefault("TERSUM_SPIN_US", "0")
    if "NETLAB_PID" in variables:
        join_namespaces(variables["NETLAB_PID"])
    os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), 2)
    torch.set_num_threads(1)
    importlib.import_module("tersum_auto").start()
    if "TERSUM_COMPRESSOR" in variables:
        importlib.import_module("tersum.torch._launcher").install()
    dist.init_process_group("gloo")
    step, backward = _train(job)
    if dist.get_rank() == 0:
        print(f"times: {step} {backward}", file=sys.stderr, flush=True)
    dist.barrier()


def run(job: Job, ranks: list[Variables], variables: Variables) -> tuple[float, float, str]:
    """Returns the seconds of a step and of a backward pass, and the output, of new processes."""
    with tempfile.NamedTemporaryFile("r") as log:
        fork = multiprocessing.get_context("fork").Process
        processes = [
            fork(target=_rank, args=(job, {**its, **variables}, log.name)) for its in ranks
        ]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        output = log.read()
    if not (times := re.search(r"times: (\S+) (\S+)", output)):
        sys.exit(f"automatic.py: a rank has failed:\n{output}")
    return float(times[1]), float(times[2]), output


def estimates(options: argparse.Namespace) -> None:
    """Prints the launcher's estimate of an exchange beside the time of a backward pass."""
    print("| entry | hosts | parameters | Mbit/s | estimate, ms | measured, ms | ratio |")
    print("|---" * 7 + "|")
    for entry in options.entries or ["ddp", "fsdp2", "zero2", "zero3"]:
        for hosts in 2, 4:
            for width, blocks, mbit in (48, 4, 2), (256, 8, 40):
                job, mbit = Job(entry, width, blocks, 1, True, 0), mbit * options.faster
                ranks = emulated_ranks(Case(hosts=hosts, mbit=mbit, delay_ms=options.delay_ms))
                _, measured, output = run(job, ranks, {"TERSUM_COMPRESSOR": LEAN})
                value, unit = re.findall(r"([\d.]+) (m?s) with Tersum", output)[0]
                said = float(value) * (1 if unit == "ms" else 1000)
                size = re.findall(r"\((\S+) trained", output)[0]
                cells = f"{said:.0f} | {1e3 * measured:.0f} | {said / 1e3 / measured:.2f}"
                print(f"| {entry} | {hosts} | {size} | {mbit} | {cells} |", flush=True)


def _step_on_netlab(job: Job, mbit: float, variables: Variables) -> tuple[float, str]:
    """Returns the milliseconds of a step on two hosts, and the output."""
    with netlab_ranks(Case(mbit=mbit or 1e6)) as ranks:
        step, _, output = run(job, ranks, variables)
    return 1e3 * step, output


def choices(options: argparse.Namespace) -> None:
    """Prints the time of a step with TERSUM_AUTO, beside the plain job and choices by hand."""
    print("| entry | Mbit/s | plain, ms | best by hand | ms | chosen | ms | / best | / plain |")
    print("|---" * 9 + "|")
    for entry in options.entries or ["ddp", "fsdp2", "zero3"]:
        for mbit in options.mbit:
            width = 64 if 0 < mbit < 50 else 128 if 0 < mbit < 500 else 512
            job = Job(entry, width, 4, passes=2 if entry.startswith("zero") else 1)
            ways = {"plain": {}, "auto": {"TERSUM_AUTO": LEAN}}
            for name, its in BY_HAND.items():
                if not ("local" in name and job.passes == 1 or "delta" in name and entry == "ddp"):
                    ways[name] = its
            rounds = [
                {name: _step_on_netlab(job, mbit, its) for name, its in ways.items()}
                for _ in range(options.runs)
            ]
            times = {name: statistics.median(one[name][0] for one in rounds) for name in ways}
            auto, best = times.pop("auto"), min(times, key=times.__getitem__)
            values = re.findall(
                r"=(?:preset:)?(lean|delta|local)\b(?! compr)", rounds[0]["auto"][1]
            )
            cells = f"{times['plain']:.0f} | {best} | {times[best]:.0f} | "
            cells += f"{', '.join(values) or 'plain'} | {auto:.0f} | {auto / times[best]:.2f}"
            rate = f"{mbit:g}" if mbit else "no limit"
            print(f"| {entry} | {rate} | {cells} | {auto / times['plain']:.2f} |", flush=True)


def alone(options: argparse.Namespace) -> None:
    """Prints the time of a step that TERSUM_AUTO leaves alone, beside that of the plain job."""
    print("| entry | hosts | TERSUM_AUTO | plain, ms | left alone, ms | / plain |")
    print("|---" * 6 + "|")
    cases = [(entry, "aa", LEAN) for entry in options.entries or ["ddp", "fsdp2", "zero2", "zero3"]]
    for entry, hosts, spec in [*cases, ("ddp", "ab", "none")]:
        job = Job(entry, 256, 4)
        plain: list[float] = []
        ours: list[float] = []
        for _ in range(options.runs):
            for times, variables in (plain, {}), (ours, {"TERSUM_AUTO": spec}):
                ranks = [
                    {**its, "TERSUM_HOST_ID": host, "TERSUM_EMULATE": ""}
                    for its, host in zip(emulated_ranks(Case()), hosts)
                ]
                step, _, output = run(job, ranks, variables)
                if variables and "alone and uncompressed" not in output:
                    sys.exit(f"automatic.py: the job was not left alone:\n{output}")
                times.append(1e3 * step)
        ratio = statistics.median(one / other for one, other in zip(ours, plain))
        cells = f"{statistics.median(plain):.1f} | {statistics.median(ours):.1f} | {ratio:.2f}"
        print(f"| {entry} | {len(set(hosts))} | {spec} | {cells} |", flush=True)


def main() -> None:
    """Prints the table that the command line names, in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("table", choices=["estimates", "choices", "alone"])
    parser.add_argument("--entries", nargs="+", choices=["ddp", "fsdp2", "zero2", "zero3"])
    parser.add_argument("--mbit", nargs="+", type=float, default=[10, 100, 1000, 0], help="0: any")
    parser.add_argument("--runs", type=int, default=3, help="of each way, in turns")
    parser.add_argument("--faster", type=int, default=1, help="multiplies the rates of estimates")
    parser.add_argument("--delay-ms", type=float, default=0.1, help="of a message, for estimates")
    options = parser.parse_args()
    importlib.import_module("torch._dynamo")  # once, for all ranks
    import_deepspeed()
    {"estimates": estimates, "choices": choices, "alone": alone}[options.table](options)


if __name__ == "__main__":
    main()
