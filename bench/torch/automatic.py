"""Holds what TERSUM_AUTO chooses and reports against measured times.

    python3 bench/torch/automatic.py trial --mbit 10 1000 0
    python3 bench/torch/automatic.py reported
    python3 bench/torch/automatic.py networks
    python3 bench/torch/automatic.py choices --mbit 10 1000 0
    python3 bench/torch/automatic.py alone --runs 15

bench/README.md has the method.
"""

from __future__ import annotations

import argparse
import importlib
import itertools
import multiprocessing
import os
import re
import statistics
import subprocess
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

LEAN, ENTRIES = "preset:lean", ["ddp", "fsdp2", "zero2", "zero3"]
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
    has_lora: bool = False  # Only a thin adapter of each block is trained.
    steps: int = 5  # at least, and for a second after the first two
    backend: str | None = "gloo"


class _Adapted(nn.Module):
    """A frozen block with a trained adapter of rank 16."""

    def __init__(self, block: nn.Module, width: int) -> None:
        super().__init__()
        self.block = block.requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(width, 16, False), nn.Linear(16, width, False))

    def forward(self, x: torch.Tensor) -> Any:
        return self.block(x) + self.adapter(x)


def _wrapped(job: Job) -> tuple[Any, torch.optim.Optimizer]:
    """Returns the model in DDP, FSDP2 or DeepSpeed, and its optimizer."""
    torch.manual_seed(0)
    width, stage = job.width, job.entry[-1]
    blocks: list[Any] = [
        nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width), nn.Linear(3 * width, width))
        for _ in range(job.blocks)
    ]
    blocks = [_Adapted(one, width) for one in blocks] if job.has_lora else blocks
    model: Any = nn.Sequential(*blocks)
    if job.entry == "ddp":
        model = nn.parallel.DistributedDataParallel(model.bfloat16())
    elif job.entry == "fsdp2":
        policy = fsdp.MixedPrecisionPolicy(torch.bfloat16)
        for module in (*blocks, model):
            fsdp.fully_shard(module, mp_policy=policy)
    optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], lr=1e-2)
    if job.entry.startswith("zero"):
        zero = {"stage": int(stage), "reduce_bucket_size": width**2}
        zero["stage3_param_persistence_threshold"] = 10 * width
        zero["stage3_max_reuse_distance"] = 0
        config = {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": job.passes}
        more = {"bf16": {"enabled": True}, "zero_allow_untested_optimizer": True}
        model = sys.modules["deepspeed"].initialize(
            model=model, optimizer=optimizer, config={**config, **more, "zero_optimization": zero}
        )[0]
    return model, optimizer


def _train(job: Job) -> float:
    """Returns the median seconds of a step."""
    model, optimizer = _wrapped(job)
    is_zero, timed = job.entry.startswith("zero"), torch.zeros(1)
    steps: list[float] = []
    while len(steps) < job.steps or timed < 1:
        begin = time.perf_counter()
        for _ in range(job.passes):
            loss = model(torch.randn(1, job.width).bfloat16()).float().square().mean()
            model.backward(loss) if is_zero else loss.backward()
            if is_zero:
                model.step()
        if not is_zero:
            optimizer.step()
            optimizer.zero_grad()
        steps.append(time.perf_counter() - begin)
        dist.all_reduce(timed.fill_(sum(steps[2:])), dist.ReduceOp.MAX)
    return statistics.median(steps[2:])


def _time_trial() -> float:
    """Returns the seconds of the trial for a sharded model of a billion parameters."""
    trials, votes = (importlib.import_module(f"tersum.torch.{one}") for one in ("_trial", "_votes"))
    shape = trials.Shape(torch.bfloat16, 2 * 10**9, (LEAN,), True, False)
    shape, world = shape._replace(weight_bytes=2 * 10**9, deltas=("delta",)), dist.group.WORLD
    dist.barrier()
    begin = time.perf_counter()
    trials.run(votes.Voters([world]), world, shape, torch.device("cpu"))
    return time.perf_counter() - begin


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
    dist.init_process_group(job.backend)
    if "ONLY_GLOO_KNOWS" in variables:  # as if it had found its interface by the host's name
        del os.environ["GLOO_SOCKET_IFNAME"]
    step = _time_trial() if job.entry == "trial" else _train(job)
    if dist.get_rank() == 0:
        print(f"step: {step}", file=sys.stderr, flush=True)
    dist.barrier()


def run(job: Job, ranks: list[Variables], variables: Variables) -> tuple[float, str]:
    """Returns the milliseconds of a step, and the output, of new processes."""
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
    if not (times := re.search(r"step: (\S+)", output)):
        sys.exit(f"automatic.py: a rank has failed:\n{output}")
    return 1e3 * float(times[1]), output


def _step_on_netlab(job: Job, mbit: float, variables: Variables) -> tuple[float, str]:
    """Returns the milliseconds of a step on two hosts, and the output."""
    with netlab_ranks(Case(mbit=mbit or 1e6)) as ranks:
        return run(job, ranks, variables)


def _chosen(output: str) -> str:
    """Returns what TERSUM_AUTO has turned on."""
    variables = output.partition("to repeat this run:")[2].partition("\n")[0]
    return ", ".join(re.findall(r"=(?:preset:)?(lean|delta|local)\b", variables)) or "plain"


def trial(options: argparse.Namespace) -> None:
    """Prints how long the trial takes."""
    print("| Mbit/s | ranks on a host | trial, s |\n|---|---|---|")
    for mbit, ranks in itertools.product(options.mbit, [1, 2]):
        with netlab_ranks(Case(mbit=mbit or 1e6, ranks=ranks)) as hosts:
            times = [run(Job("trial", 0, 0), hosts, {})[0] / 1e3 for _ in range(options.runs)]
        rate = f"{mbit:g}" if mbit else "no limit"
        print(f"| {rate} | {ranks} | {statistics.median(times):.1f} |", flush=True)


def reported(options: argparse.Namespace) -> None:
    """Prints the time that Tersum reports for the plain job's bytes, beside the plain step."""
    print("| entry | job | Mbit/s | plain step, ms | reported, ms | ratio |")
    print("|---" * 6 + "|")
    for entry in options.entries or ENTRIES:
        for name, passes, has_lora in (
            ("whole", 1, False),
            ("4 passes", 4, False),
            ("LoRA", 1, True),
        ):
            # The link must set the pace, beside ZeRO 3's hooks, or with only adapters' gradients.
            mbit = 15 if entry == "zero3" else 3 if has_lora and entry != "fsdp2" else 50
            job = Job(entry, 128, 4, passes, has_lora)
            plain = _step_on_netlab(job, mbit, {})[0]
            output = _step_on_netlab(job._replace(steps=11), mbit, {"TERSUM_AUTO": LEAN})[1]
            value, unit = re.findall(r"would take (\S+) (m?s)", output)[0]
            said = float(value) * (1 if unit == "ms" else 1000)
            cells = f"{plain:.0f} | {said:.0f} | {said / plain:.2f}"
            print(f"| {entry} | {name} | {mbit} | {cells} |", flush=True)


def _add_network(ranks: list[Variables], has_firewall: bool) -> None:
    """Joins two hosts of netlab by a second link of 2 Gbit/s, whose interfaces are named data."""
    first, second = (its["NETLAB_PID"] for its in ranks)
    link = f"ip link add data netns {first} type veth peer name data netns {second}"
    subprocess.run(link.split(), check=True)
    for number, pid in enumerate([first, second], 1):
        commands = [f"ip address add 10.202.0.{number}/24 dev data", "ip link set data up"]
        commands.append("tc qdisc add dev data root tbf rate 2gbit burst 1mb latency 20ms")
        if has_firewall:
            commands.append("ip rule add iif lo ipproto tcp dport 29518-32767 blackhole")
        subprocess.run(["nsenter", "-n", "-t", pid, "sh", "-ec", "; ".join(commands)], check=True)


def networks(options: argparse.Namespace) -> None:
    """Prints a step with and without TERSUM_AUTO, on hosts with a slow and a fast network."""
    named = {"GLOO_SOCKET_IFNAME": "data", "TERSUM_INTERFACE": ""}
    cases = {
        "the variable names the fast one": named,
        "only the backend knows the fast one": {**named, "ONLY_GLOO_KNOWS": "1"},
        "Tersum is held to the slow one": {**named, "TERSUM_INTERFACE": "eth0"},
        "a firewall": named,
    }
    print("| two networks | entry | plain, ms | chosen | ms | / plain |")
    print("|---" * 6 + "|")
    for name, variables in cases.items():
        for job in Job("ddp", 512, 4), Job("fsdp2", 512, 4, backend=None):
            pairs = []
            with netlab_ranks(Case(mbit=20)) as ranks:
                _add_network(ranks, has_firewall=name == "a firewall")
                for _ in range(options.runs):
                    plain = run(job, ranks, variables)[0]
                    ours, output = run(job, ranks, {**variables, "TERSUM_AUTO": LEAN})
                    pairs.append((plain, ours, ours / plain))
            plain, ours, ratio = map(statistics.median, zip(*pairs))
            cells = f"{plain:.0f} | {_chosen(output)} | {ours:.0f} | {ratio:.2f}"
            print(f"| {name} | {job.entry} | {cells} |", flush=True)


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
            cells = f"{times['plain']:.0f} | {best} | {times[best]:.0f} | "
            cells += f"{_chosen(rounds[0]['auto'][1])} | {auto:.0f} | {auto / times[best]:.2f}"
            rate = f"{mbit:g}" if mbit else "no limit"
            print(f"| {entry} | {rate} | {cells} | {auto / times['plain']:.2f} |", flush=True)


def alone(options: argparse.Namespace) -> None:
    """Prints the time of a step that TERSUM_AUTO leaves alone, beside that of the plain job."""
    print("| entry | hosts | TERSUM_AUTO | plain, ms | left alone, ms | / plain |")
    print("|---" * 6 + "|")
    cases = [(entry, "aa", LEAN) for entry in options.entries or ENTRIES]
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
                step, output = run(job, ranks, variables)
                if variables and "alone and uncompressed" not in output:
                    sys.exit(f"automatic.py: the job was not left alone:\n{output}")
                times.append(step)
        ratio = statistics.median(one / other for one, other in zip(ours, plain))
        cells = f"{statistics.median(plain):.1f} | {statistics.median(ours):.1f} | {ratio:.2f}"
        print(f"| {entry} | {len(set(hosts))} | {spec} | {cells} |", flush=True)


def main() -> None:
    """Prints the table that the command line names, in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    tables = {one.__name__: one for one in (trial, reported, networks, choices, alone)}
    parser.add_argument("table", choices=tables)
    parser.add_argument("--entries", nargs="+", choices=ENTRIES)
    parser.add_argument("--mbit", nargs="+", type=float, default=[10, 100, 1000, 0], help="0: any")
    parser.add_argument("--runs", type=int, default=3, help="of each way, in turns")
    options = parser.parse_args()
    importlib.import_module("torch._dynamo")  # once, for all ranks
    import_deepspeed()
    tables[options.table](options)


if __name__ == "__main__":
    main()
