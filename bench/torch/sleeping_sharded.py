"""Times a sharded step whose layers sleep, beside its computing alone and its bytes alone.

    python3 bench/torch/sleeping_sharded.py 1 4 --entries fsdp2 zero3
    python3 bench/torch/sleeping_sharded.py --entries fsdp1 --hosts 3 --mbit 40 --netlab

The arguments name rows, and options change them. Without a row, options change the defaults.
Times are in ms. bench/README.md has the method.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import importlib
import multiprocessing.connection
import os
import socket
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from sleeping_sharded_rank import Case, Step, import_deepspeed, train  # noqa: E402

NETLAB = Path(__file__).resolve().parents[1] / "netlab"
ENTRIES = ("fsdp2", "fsdp1", "zero1", "zero2", "zero3")
SECONDS, SENT, ON_WIRE = range(3)  # what a rank notes of each phase

Figures = dict[str, float]
Variables = dict[str, str]

HELP = {
    "device": "where the model is",
    "hosts": "number of emulated hosts",
    "ranks": "on each host",
    "mbit": "Mbit/s of a host's link, each way",
    "delay_ms": "of a message, one way; netlab has none",
    "netlab": "join the hosts by bench/netlab, and not by TERSUM_EMULATE",
    "model": "mlp has real matrices, shaped as in a Llama's MLP, which do not sleep",
    "layers": "number of layers",
    "scale": "multiplies a layer's width, and its sleep by the square",
    "frozen": "only a small matrix of each sleeping layer learns, as with LoRA",
    "accumulate": "micro-batches in a step",
    "accumulation": "the argument of compress(); with local, the loop gives FSDP's sign",
    "keep": "keep the gathered weights for the backward pass",
    "overlap_comm": "turn on this setting of DeepSpeed",
    "spec": "of the gradients' compressor",
    "weights": "the argument of compress()",
    "window": "the GPU's room for gradients, in bf16 matrices of a layer; if negative, the usual",
    "backward_only": "count only the backward pass, between barriers",
    "computing": "also time the computing alone",
    "steps": "timed steps in a run",
}
CHOICES = {"device": ("cpu", "simgpu"), "model": ("sleep", "mlp")}

_MLP = Case("zero2", hosts=4, mbit=8, delay_ms=0, model="mlp", layers=24, weights="none")
_GPU = Case(device="simgpu", mbit=2, steps=2)
ROWS = {
    "1": Case(netlab=True, scale=2),
    "1-tight": Case(netlab=True, scale=2, window=0.75),
    "1-no-room": Case(netlab=True, scale=2, window=0),
    "2": Case(netlab=True, scale=2, hosts=4, mbit=36),
    "3": Case(mbit=8, accumulate=4, steps=2),
    "3-local": Case(mbit=8, accumulate=4, accumulation="local", steps=2),
    "4": Case(delay_ms=10, steps=5),
    "5": Case(delay_ms=10, steps=5, frozen=True),
    "6": _MLP._replace(backward_only=True),
    "6-zero1": _MLP._replace(backward_only=True, entry="zero1", overlap_comm=True),
    "gpu-2x1": _GPU,
    "gpu-2x2": _GPU._replace(ranks=2),
}


def emulated_ranks(case: Case) -> list[Variables]:
    """Returns the variables of each rank. It has a link of its own, with its part of the rate."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    shared = {
        "WORLD_SIZE": str(case.hosts * case.ranks),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "TERSUM_EMULATE": f"{case.mbit / case.ranks:f}mbit,{case.delay_ms:f}ms",
    }
    return [
        {
            **shared,
            "RANK": str(rank),
            "LOCAL_RANK": str(rank % case.ranks),
            "TERSUM_HOST_ID": f"emulated-{rank // case.ranks}",
        }
        for rank in range(case.hosts * case.ranks)
    ]


@contextlib.contextmanager
def netlab_ranks(case: Case) -> Iterator[list[Variables]]:
    """Yields the variables of netlab's ranks. Each is only a shell, with the id NETLAB_PID.

    The real ranks are forked, and join the shells' namespaces. So PyTorch is imported only once.
    """
    network = ["-H", str(case.hosts), "-n", str(case.ranks), "-r", f"{case.mbit:f}mbit"]
    network += ["-b", "16kb"]  # a burst as large as a layer would hide that the link idles
    ours, theirs = socket.socketpair()
    shell = f"echo $$ >&{theirs.fileno()}; read -u {theirs.fileno()}"
    command = [str(NETLAB), *network, "--", "bash", "-c", shell]
    with theirs:
        netlab = subprocess.Popen(command, pass_fds=[theirs.fileno()], stdout=subprocess.DEVNULL)
    with netlab, ours, ours.makefile() as lines:
        ranks = []
        for _ in range(case.hosts * case.ranks):
            if not (pid := lines.readline().strip()):
                sys.exit("sleeping_sharded.py: netlab has failed; --no-netlab needs no namespaces")
            pairs = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")[:-1]
            variables = dict(pair.split("=", 1) for pair in pairs)
            ranks.append({**variables, "NETLAB_PID": pid, "TERSUM_EMULATE": ""})
        yield ranks


def join_namespaces(pid: str) -> None:
    """Moves this process to the host of netlab on which the process `pid` runs."""
    libc, folder = ctypes.CDLL(None, use_errno=True), os.getcwd()
    for kind in ["user"] * (os.geteuid() != 0) + ["net", "mnt"]:
        with open(f"/proc/{pid}/ns/{kind}", "rb") as namespace:
            if libc.setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot join netlab's {kind} namespace")
    os.chdir(folder)


def rank_main(case: Case, is_alone: bool, variables: Variables, pipe: Any) -> None:
    """Trains as one rank, and sends its steps through `pipe`."""
    os.environ.update(variables, SIMGPU_DEVICES=str(case.ranks))
    for name in "TERSUM_SPIN_US", "SIMGPU_LAG_US":
        os.environ.setdefault(name, "0")
    if "NETLAB_PID" in variables:
        join_namespaces(variables["NETLAB_PID"])
    pipe.send(train(case, is_alone))


def run_job(case: Case, is_alone: bool, ranks: list[Variables]) -> list[list[Step]]:
    """Returns the steps of each rank, in no order. It exits if a rank fails."""
    context, readers, processes = multiprocessing.get_context("fork"), [], []
    for variables in ranks:
        reader, writer = context.Pipe(duplex=False)
        with writer:
            arguments = case, is_alone, variables, writer
            processes.append(context.Process(target=rank_main, args=arguments))
            processes[-1].start()
        readers.append(reader)
    results = []
    try:
        while readers:
            ready: Any = multiprocessing.connection.wait(readers)[0]
            readers.remove(ready)
            results.append(ready.recv())
        for process in processes:
            process.join(60)
    except EOFError:
        sys.exit("sleeping_sharded.py: a rank has failed; its error stands above")
    finally:
        for process in processes:
            process.kill()
    return results


def figures_of(case: Case, job: list[list[Step]], alone: list[list[Step]]) -> Figures:
    """Returns the figures of a run: the median over its steps of the mean over its ranks."""

    def of_steps(ranks: list[list[Step]], what: int, *phases: str) -> list[float]:
        return [
            statistics.mean(sum(rank[phase][what] for phase in phases) for rank in step)
            for step in zip(*ranks)
        ]

    whole = ["backward"] if case.backward_only else ["forward", "backward", "update"]
    rate = 1e6 * case.mbit / 8 / case.ranks  # a rank's part of it, in bytes a second
    sent = statistics.median(of_steps(job, SENT, *whole))
    figures = {
        "bytes": 1e3 * sent / rate,
        "step": 1e3 * statistics.median(of_steps(job, SECONDS, *whole)),
        "sent": sent * case.ranks,
    }
    if alone:
        figures["computing"] = 1e3 * statistics.median(of_steps(alone, SECONDS, *whole))
    for phase in "forward", "backward":
        times, sizes = of_steps(job, SECONDS, phase), of_steps(job, ON_WIRE, phase)
        figures[phase] = 1e3 * statistics.median(times)
        figures[f"{phase}_busy"] = statistics.median(b / rate / t for b, t in zip(sizes, times))
    return figures


def measure(case: Case) -> Figures:
    """Returns the figures of one run, in new processes."""
    alone = run_job(case, True, emulated_ranks(case)) if case.computing else []
    if not case.netlab:
        return figures_of(case, run_job(case, False, emulated_ranks(case)), alone)
    with netlab_ranks(case) as ranks:
        return figures_of(case, run_job(case, False, ranks), alone)


HEAD = ["row", "entry", "computing", "bytes", "step", "step / computing", "step / bytes"]
HEAD += ["forward", "link busy", "backward", "link busy", "MB a host", "step of each run"]


def cells_of(runs: list[Figures]) -> list[str]:
    """Returns the medians of `runs`, for the columns of HEAD from "computing" on."""
    median = {name: statistics.median(run[name] for run in runs) for name in runs[0]}
    step, halves = median["step"], [median.get("computing"), median["bytes"]]
    cells = ["" if half is None else f"{half:.0f}" for half in halves] + [f"{step:.0f}"]
    cells += [f"{step / half:.2f}" if half else "" for half in halves]
    for phase in "forward", "backward":
        cells += [f"{median[phase]:.0f}", f"{100 * median[f'{phase}_busy']:.0f} %"]
    return [*cells, f"{median['sent'] / 1e6:.3f}", ", ".join(f"{run['step']:.0f}" for run in runs)]


def make_parser() -> argparse.ArgumentParser:
    """Returns a parser with an option for each field of Case."""
    rows = [
        f"  {name}: "
        + ", ".join(f"{key}={v}" for key, v in case._asdict().items() if v != getattr(Case(), key))
        for name, case in ROWS.items()
    ]
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(["rows:", *rows]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("rows", nargs="*", metavar="ROW")
    parser.add_argument("--entries", nargs="+", choices=ENTRIES, help="frameworks (the row's)")
    parser.add_argument("--runs", type=int, default=3, help="of which it prints the median (3)")
    for name, text in HELP.items():
        default = getattr(Case(), name)
        kind: dict[str, Any] = {"type": type(default), "choices": CHOICES.get(name)}
        if isinstance(default, bool):
            kind = {"action": argparse.BooleanOptionalAction}
        parser.add_argument(f"--{name.replace('_', '-')}", help=f"{text} ({default})", **kind)
    return parser


def cases_of(parser: argparse.ArgumentParser, options: Any) -> list[tuple[str, Case]]:
    """Returns the cases that the command line asks for, with the names of their rows."""
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"there is no row {unknown[0]}: choose from {', '.join(ROWS)}")
    given = {name: value for name in HELP if (value := getattr(options, name)) is not None}
    for name in "runs", "ranks", "mbit", "layers", "scale", "accumulate", "steps":
        if (value := getattr(options, name)) is not None and value <= 0:
            parser.error(f"--{name} must be positive")
    cases = []
    for name in options.rows or [""]:
        case = ROWS.get(name, Case())._replace(**given)
        if case.hosts < 2:
            parser.error("a link needs two --hosts or more")
        if case.netlab and case.delay_ms > Case().delay_ms:
            parser.error("netlab has no delay: give --no-netlab, or --delay-ms 0")
        if case.model == "mlp" and (case.frozen or case.layers % 2):
            parser.error("--model mlp needs an even number of --layers, and is never --frozen")
        if case.device == "simgpu" and not hasattr(torch, "simgpu"):
            parser.error("this needs the simulated GPU: set PYTHONPATH=build/simgpu/python")
        cases += [(name, case._replace(entry=one)) for one in options.entries or [case.entry]]
    return cases


def main() -> None:
    """Prints a table in Markdown, with a line for each row and entry."""
    parser = make_parser()
    options = parser.parse_args()
    cases = cases_of(parser, options)
    importlib.import_module("torch._dynamo")  # once, for all ranks
    if any(case.entry.startswith("zero") for _, case in cases):
        import_deepspeed()
    print(f"| {' | '.join(HEAD)} |\n{'|---' * len(HEAD)}|", flush=True)
    for name, case in cases:
        cells = cells_of([measure(case) for _ in range(options.runs)])
        print(f"| {' | '.join([name, case.entry, *cells])} |", flush=True)


if __name__ == "__main__":
    main()
