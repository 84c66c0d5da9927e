"""Times a sharded step whose layers sleep, beside its computing alone and its bytes alone.

    python3 bench/torch/sleeping_sharded.py 1 4 --entries fsdp2 zero3
    python3 bench/torch/sleeping_sharded.py --entries fsdp1 --hosts 3 --mbit 40 --netlab

The arguments name rows, and options change them. Without a row, options change the defaults.
Times are in ms. bench/README.md has the method.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
ENTRIES = ("fsdp2", "fsdp1", "zero1", "zero2", "zero3")
SECONDS, SENT, ON_WIRE = range(3)  # what a rank notes of each phase

Figures = dict[str, float]


class Case(NamedTuple):
    """A job, and its network. HELP explains the fields."""

    entry: str = "fsdp2"
    device: str = "cpu"
    hosts: int = 2
    ranks: int = 1
    mbit: float = 24.0
    delay_ms: float = 0.1
    netlab: bool = False
    model: str = "sleep"
    layers: int = 16
    scale: int = 1
    frozen: bool = False
    accumulate: int = 1
    keep: bool = False
    overlap_comm: bool = False
    spec: str = "preset:lean"
    weights: str = "delta"
    backward_only: bool = False
    computing: bool = True
    steps: int = 3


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
    "keep": "keep the gathered weights for the backward pass",
    "overlap_comm": "turn on this setting of DeepSpeed",
    "spec": "of the gradients' compressor",
    "weights": "the argument of compress()",
    "backward_only": "count only the backward pass, between barriers",
    "computing": "also time the computing alone",
    "steps": "timed steps in a run",
}
CHOICES = {"device": ("cpu", "simgpu"), "model": ("sleep", "mlp")}

_MLP = Case("zero2", hosts=4, mbit=8, delay_ms=0, model="mlp", layers=24, weights="none")
_GPU = Case(device="simgpu", netlab=True, mbit=3, layers=8)
ROWS = {
    "1": Case(netlab=True, scale=2),
    "2": Case(netlab=True, scale=2, hosts=4, mbit=36),
    "3": Case(mbit=8, accumulate=4, steps=2),
    "4": Case(delay_ms=10, steps=5),
    "5": Case(delay_ms=10, steps=5, frozen=True),
    "6": _MLP._replace(backward_only=True),
    "6-zero1": _MLP._replace(backward_only=True, entry="zero1", overlap_comm=True),
    "gpu-2x1": _GPU,
    "gpu-2x2": _GPU._replace(ranks=2),
}


def emulated_ranks(case: Case) -> list[dict[str, str]]:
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


def run_job(case: Case, folder: str) -> None:
    """Runs the ranks, which leave their results in `folder`. It exits if one fails."""
    command = [sys.executable, str(HERE / "sleeping_sharded_rank.py"), folder]
    command.append(json.dumps(case._asdict()))
    variables = {"OMP_NUM_THREADS": "1", "TERSUM_SPIN_US": "0", "SIMGPU_LAG_US": "0", **os.environ}
    variables.update(SIMGPU_DEVICES=str(case.ranks), TERSUM_EMULATE="")
    if case.netlab:  # a burst as large as a layer would hide that the link idles
        network = ["-H", str(case.hosts), "-n", str(case.ranks), "-r", f"{case.mbit:f}mbit"]
        command = [str(HERE.parent / "netlab"), *network, "-b", "16kb", "--", *command]
    processes = [
        subprocess.Popen(command, env={**variables, **own}, stdout=subprocess.DEVNULL)
        for own in ([{}] if case.netlab else emulated_ranks(case))
    ]
    with ThreadPoolExecutor(len(processes)) as pool:
        try:
            for ended in as_completed([pool.submit(one.wait) for one in processes]):
                if ended.result():
                    sys.exit("sleeping_sharded.py: a rank has failed; its error stands above")
        finally:
            for one in processes:
                one.terminate()


def figures_of(case: Case, ranks: list[Any]) -> Figures:
    """Returns the figures of a run: the median over its steps of the mean over its ranks."""

    def of_steps(training: str, what: int, *phases: str) -> list[float]:
        return [
            statistics.mean(sum(rank[phase][what] for phase in phases) for rank in step)
            for step in zip(*(rank[training] for rank in ranks))
        ]

    whole = ["backward"] if case.backward_only else ["forward", "backward", "update"]
    rate = 1e6 * case.mbit / 8 / case.ranks  # a rank's part of it, in bytes a second
    sent = statistics.median(of_steps("job", SENT, *whole))
    figures = {
        "bytes": 1e3 * sent / rate,
        "step": 1e3 * statistics.median(of_steps("job", SECONDS, *whole)),
        "sent": sent * case.ranks,
    }
    if case.computing:
        figures["computing"] = 1e3 * statistics.median(of_steps("alone", SECONDS, *whole))
    for phase in "forward", "backward":
        times, sizes = of_steps("job", SECONDS, phase), of_steps("job", ON_WIRE, phase)
        figures[phase] = 1e3 * statistics.median(times)
        figures[f"{phase}_busy"] = statistics.median(b / rate / t for b, t in zip(sizes, times))
    return figures


def measure(case: Case) -> Figures:
    """Returns the figures of one run, in new processes."""
    with tempfile.TemporaryDirectory() as folder:
        run_job(case, folder)
        return figures_of(case, [json.loads(one.read_bytes()) for one in Path(folder).iterdir()])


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
        cases += [(name, case._replace(entry=one)) for one in options.entries or [case.entry]]
    return cases


def main() -> None:
    """Prints a table in Markdown, with a line for each row and entry."""
    parser = make_parser()
    options = parser.parse_args()
    cases = cases_of(parser, options)
    print(f"| {' | '.join(HEAD)} |\n{'|---' * len(HEAD)}|", flush=True)
    for name, case in cases:
        cells = cells_of([measure(case) for _ in range(options.runs)])
        print(f"| {' | '.join([name, case.entry, *cells])} |", flush=True)


if __name__ == "__main__":
    main()
