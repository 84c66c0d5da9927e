#!/usr/bin/env python3
"""Measures the collectives of Tersum beside those of Gloo, Open MPI and MPICH, inside a host or between emulated ones.

Everybody does the same in turn, round after round, so that a disturbance hits all alike. What counts is the median over the
rounds. JSON, tables and plots go to a folder, by default bench/results/compare. `scripts/setup.sh compare` installs the others;
who is not here is left out, and named.

By default a failed call of Tersum leaves its output as it was, which takes a copy. The others do not promise that. "may spoil" is
Tersum without the promise, as PyTorch calls it.
"""

import argparse
import datetime
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CONTENDERS = ROOT / "bench/contenders"
COLLECTIVES = ["allreduce", "reducescatter", "allgather", "broadcast", "reduce", "alltoall", "sendrecv", "barrier"]
IN_PLACE = {"allreduce", "broadcast"}  # as Gloo has them
PATIENCE = 600  # seconds for one run


class Contender:
    """Somebody who has collectives: a program that takes COLLECTIVE WARMUP ITERATIONS BYTES... and prints bytes and time."""

    def __init__(self, name, program, launcher=None):
        self.name, self.program, self.launcher = name, program, launcher

    def command(self, arguments, ranks, words):
        """What starts the ranks."""
        if not arguments.rate:
            launcher = self.launcher or [arguments.tools / "tersum-run", "--no-prefix", "-n"]
            return [*launcher, ranks, *([] if self.launcher else ["--"]), *self.program, *words]
        start = [ROOT / "bench/netlab", "-H", ranks, "-r", arguments.rate, "--"]
        if self.launcher:
            start += [CONTENDERS / "mpirun_on_hosts.sh", self.name]
        return [*start, *self.program, *words]

    def measure(self, arguments, collective, ranks, sizes):
        """{bytes: microseconds}"""
        output = run(self.command(arguments, ranks, [collective, arguments.warmup, arguments.iterations, *sizes]))
        lines = [line.split() for line in output.splitlines() if line and not line.startswith("#")]
        return {int(size): float(time) for size, time in lines}


class Tersum(Contender):
    """Its own tool says the same in other words."""

    def measure(self, arguments, collective, ranks, sizes):
        with tempfile.NamedTemporaryFile(suffix=".json") as file:
            words = [collective, "--no-check", "-w", arguments.warmup, "-i", arguments.iterations, "--json", file.name,
                     "-b", sizes[0], "-e", sizes[-1], "-f", arguments.factor]
            if collective != "barrier":
                words.append("--in-place" if collective in IN_PLACE else "--out-of-place")
            run(self.command(arguments, ranks, words))
            results = json.loads(Path(file.name).read_text(encoding="utf-8"))["results"]
        return {size: (result["in_place"] or result["out_of_place"])["time_us"] for size, result in zip(sizes, results)}


def run(command):
    """Its output. Raises RuntimeError with its last words if it fails."""
    words = [str(word) for word in command]
    try:
        process = subprocess.run(words, check=False, capture_output=True, text=True, timeout=PATIENCE)
    except subprocess.TimeoutExpired as error:
        raise RuntimeError(f"no end after {PATIENCE} s") from error
    if process.returncode != 0:
        raise RuntimeError((process.stderr.strip().splitlines() or [f"exit status {process.returncode}"])[-1])
    return process.stdout


def find_contenders(arguments, folder):
    """All that are here."""
    perf = arguments.tools.parent.parent / "bench/perf/tersum-perf"
    yield Tersum("tersum", [perf])
    yield Tersum("tersum, may spoil", [perf, "--may-spoil"])
    probe = subprocess.run([arguments.python, "-c", "import torch.distributed as d; assert d.is_gloo_available()"],
                           check=False, capture_output=True)
    if probe.returncode == 0:
        yield Contender("gloo", [arguments.python, CONTENDERS / "gloo.py"])
    else:
        print(f"without gloo: {arguments.python} has no torch; --python names another")
    for name, options in (("openmpi", ["--allow-run-as-root", "--oversubscribe"]), ("mpich", [])):
        compiler, program = shutil.which(f"mpicc.{name}"), folder / name
        if compiler and subprocess.run([compiler, "-O2", "-o", program, CONTENDERS / "mpi.c"], check=False,
                                       capture_output=True).returncode == 0:
            yield Contender(name, [program], [f"mpirun.{name}", *options, "-n"])
        else:
            print(f"without {name}: mpicc.{name} compiles nothing; scripts/setup.sh compare installs it")


def parse_arguments():
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--build", type=Path, default=ROOT / "build/release", help="build folder with tersum-perf (build/release)")
    parser.add_argument("--collectives", default=",".join(COLLECTIVES), help="comma-separated (all)")
    parser.add_argument("--ranks", default="2,4", help="numbers of ranks (2,4)")
    parser.add_argument("--min", type=int, default=64, help="smallest buffer in bytes (64)")
    parser.add_argument("--max", type=int, default=64 << 20, help="largest one (64 MiB)")
    parser.add_argument("--factor", type=int, default=32, help="from one size to the next (32)")
    parser.add_argument("--rate", help="between emulated hosts, one for each rank, with links of this rate (as 1gbit)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--iterations", type=int, default=20, help="timed calls of each size in a round (20)")
    parser.add_argument("--warmup", type=int, default=5)
    parser.add_argument("--python", default=os.environ.get("TERSUM_TORCH_PYTHON", sys.executable), help="one that has torch")
    parser.add_argument("--output", type=Path, help="folder for the results (bench/results/compare, with the rate)")
    arguments = parser.parse_args()
    arguments.collectives = arguments.collectives.split(",")
    for name in arguments.collectives:
        if name not in COLLECTIVES:
            parser.error(f"there is no collective {name}, but {', '.join(COLLECTIVES)}")
    arguments.tools = arguments.build.resolve() / "src/tools"
    if not (arguments.tools / "tersum-run").exists():
        parser.error(f"{arguments.build} has no tersum-run: build it, or name another folder with --build")
    arguments.output = arguments.output or ROOT / f"bench/results/compare{'-' + arguments.rate if arguments.rate else ''}"
    return arguments


def main():
    arguments = parse_arguments()
    sizes = [arguments.min]
    while sizes[-1] * arguments.factor <= arguments.max:
        sizes.append(sizes[-1] * arguments.factor)
    times, silent = {}, set()
    with tempfile.TemporaryDirectory() as folder:
        contenders = list(find_contenders(arguments, Path(folder)))
        for turn in range(arguments.rounds):
            for ranks in map(int, arguments.ranks.split(",")):
                for collective in arguments.collectives:
                    for contender in contenders:
                        case = (collective, ranks, contender.name)
                        if case in silent:
                            continue
                        try:
                            result = contender.measure(arguments, collective, ranks, [0] if collective == "barrier" else sizes)
                        except RuntimeError as error:
                            print(f"{contender.name}: no {collective} between {ranks} ranks: {error}", flush=True)
                            silent.add(case)
                            continue
                        for size, time in result.items():
                            times.setdefault((*case, size), []).append(time)
                    print(f"round {turn + 1} of {arguments.rounds}: {collective} between {ranks} ranks", flush=True)
    rows = [{"collective": collective, "ranks": ranks, "name": name, "bytes": size, "us": statistics.median(found),
             "rounds": found} for (collective, ranks, name, size), found in times.items()]
    arguments.output.mkdir(parents=True, exist_ok=True)
    document = {"tool": "compare", "network": arguments.rate, "cores": os.cpu_count(), "load": os.getloadavg()[0], "rows": rows}
    (arguments.output / "compare.json").write_text(json.dumps(document, indent=1) + "\n", encoding="utf-8")
    (arguments.output / "machine.txt").write_text(f"{datetime.date.today()}\n", encoding="utf-8")
    print(f"Tables and plots: {arguments.output / 'summary.md'}")
    return subprocess.run([sys.executable, "-B", ROOT / "scripts/plot_results.py", arguments.output], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
