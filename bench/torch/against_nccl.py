"""GPT-2 (124 M, bf16 autocast, AdamW) under DDP on two emulated hosts: Tersum beside NCCL.

    python3 bench/torch/against_nccl.py --json gpt2.json
    python3 bench/torch/against_nccl.py --device cpu --tiny      # a trial, with Gloo for NCCL

Each contender has two processes of its own, so one that fails or hangs stops no other. They take
turns on each link. The JSON file, and a Markdown table beside it, are written after every turn.
bench/README.md explains the columns. Exit status: 1 if a contender failed or was never timed.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import os
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
GPT2 = {"vocabulary": 50257, "length": 1024, "width": 768, "layers": 12}
TINY = {"vocabulary": 2000, "length": 16, "width": 64, "layers": 1}
# What NCCL's guide advises for fast Ethernet.
TUNED = {"NCCL_SOCKET_NTHREADS": "4", "NCCL_NSOCKS_PERTHREAD": "4"}
ALONE = "no exchange"
WARM_UP = 3  # steps: DDP rebuilds its buckets after the first, and PowerSGD begins with the third
MIB = 1 << 20


@dataclasses.dataclass(frozen=True)
class Contender:
    name: str
    backend: str = ""
    hook: str = ""
    compressor: str = ""
    overlap: bool = False
    environment: dict[str, str] = dataclasses.field(default_factory=dict)


def all_contenders(device: str, compressor: str) -> list[Contender]:
    """Returns the contenders, the most telling first."""
    rival = "nccl" if device == "cuda" else "gloo"
    found = [
        Contender(ALONE),
        Contender(f"tersum {compressor}", "tersum", compressor=compressor),
        Contender(f"{rival} bf16 hook", rival, "bf16", environment=TUNED),
        Contender(f"tersum {compressor} + overlap", "tersum", compressor=compressor, overlap=True),
        Contender("tersum dense", "tersum", compressor="none"),
        Contender("nccl tuned", "nccl", environment=TUNED),
        Contender(rival, rival),
        Contender(f"{rival} PowerSGD hook", rival, "powersgd", environment=TUNED),
    ]
    return [one for one in found if device == "cuda" or one.backend != "nccl"]


class Failure(Exception):
    """A contender has failed, or has not answered in time."""


class Pair:
    """The two processes of a contender."""

    def __init__(self, name: str, timeout: float) -> None:
        self.name, self.timeout = name, timeout
        self.ranks: dict[int, tuple[Connection, int]] = {}  # connection and process id
        self.sent_bytes = 0.0  # in a step
        self.outside_bytes = 0.0  # of GPU memory, for each rank

    def call(self, method: str, *arguments: object) -> list[Any]:
        """Calls a method of Rank on both ranks, and returns what they answer."""
        if len(self.ranks) < 2:
            raise Failure("its processes did not start")
        waiting = {connection: rank for rank, (connection, _) in self.ranks.items()}
        answers, deadline = {}, time.monotonic() + self.timeout
        try:
            for connection in waiting:
                connection.send((method, arguments))
            while waiting:
                ready = wait(list(waiting), max(0, deadline - time.monotonic()))
                if not ready:
                    self.signal(signal.SIGUSR1)  # they print their stacks
                    time.sleep(0.2)
                    raise Failure(f"no answer to '{method}' in {self.timeout:g} s")
                for connection in [one for one in waiting if one in ready]:
                    rank = waiting.pop(connection)
                    good, answers[rank] = connection.recv()
                    if not good:
                        raise Failure(f"rank {rank} in '{method}': {answers[rank]}")
        except (EOFError, OSError) as error:
            raise Failure(f"a rank died in '{method}'") from error
        return [answers[0], answers[1]]

    def signal(self, number: int) -> None:
        for _, pid in self.ranks.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def stop(self) -> None:
        """Kills both ranks, and waits a moment until they have given their memory back."""
        self.signal(signal.SIGKILL)
        for connection, _ in self.ranks.values():
            connection.poll(5)
            connection.close()
        self.ranks = {}

    def measured(self, method: str, *arguments: object) -> tuple[list[Any], list[Any]]:
        """Returns call()'s answers and the counters after it. Notes what GPU memory it took.

        Tersum and NCCL take memory outside of PyTorch. All other contenders are idle, so that is
        what the whole GPU has lost, less what PyTorch has reserved.
        """

        def outside(counters: list[Any]) -> int:
            used = {one["gpu"]: one["used"] for one in counters}
            return int(sum(used.values()) - sum(one["reserved"] for one in counters))

        before = outside(self.call("counters"))
        answers = self.call(method, *arguments)
        after = self.call("counters")
        self.outside_bytes += (outside(after) - before) / 2
        return answers, after

    def turn(self, steps: int) -> tuple[list[float], int]:
        """Returns the slower rank's time of each step, and PyTorch's peak of GPU memory."""
        answers, counters = self.measured("turn", steps)
        sent = [now["sent"] - one["bytes_before"] for one, now in zip(answers, counters)]
        self.sent_bytes = statistics.fmean(sent) / (steps + 1)
        slower = max((one["ms"] for one in answers), key=sum)
        return slower, max(one["peak"] for one in counters)


class Results:
    """What has been measured so far. Every change is saved at once."""

    def __init__(self, path: Path | None, names: list[str], links: list[str]) -> None:
        self.path, self.names, self.links = path, names, links
        self.facts: dict[str, Any] = {}
        self.notes: list[str] = []
        self.failures: dict[str, str] = {}
        self.measured: dict[tuple[str, str], dict[str, Any]] = {}

    def note(self, text: str) -> None:
        if text not in self.notes:
            print(text, flush=True)
            self.notes.append(text)
            self.save()

    def add(self, link: str, pair: Pair, times: list[float], peak: int) -> None:
        entry = self.measured.setdefault((link, pair.name), {"steps_ms": [], "turns_bytes": []})
        entry["steps_ms"] += times
        entry["turns_bytes"].append(pair.sent_bytes)
        entry.update(pytorch_bytes=peak, outside_bytes=round(pair.outside_bytes))
        print(f"{link}, {pair.name}: {statistics.median(times):.1f} ms", flush=True)
        self.save()

    def rows(self) -> list[dict[str, Any]]:
        median = {key: statistics.median(one["steps_ms"]) for key, one in self.measured.items()}
        alone = [ms for (_, name), ms in median.items() if name == ALONE]
        rows = []
        for key in ((link, name) for link in self.links for name in self.names):
            if key not in median:
                continue
            floor = median.get((key[0], ALONE), statistics.median(alone) if alone else None)
            row = {"link": key[0], "name": key[1], "step_ms": median[key]}
            row["exposed_ms"] = None if floor is None else median[key] - floor
            row["sent_bytes"] = round(statistics.median(self.measured[key]["turns_bytes"]))
            rows.append({**row, **self.measured[key]})
        return rows

    def table(self) -> str:
        lines = [", ".join(f"{name}: {value}" for name, value in self.facts.items()), ""]
        lines += [
            "| link | contender | step, ms | exposed, ms | sent, MB | GPU memory, MiB "
            "| of it outside PyTorch | steps timed |",
            "|---|---|---|---|---|---|---|---|",
        ]
        for row in self.rows():
            exposed = "" if row["exposed_ms"] is None else f"{row['exposed_ms']:.1f}"
            total = row["pytorch_bytes"] + row["outside_bytes"]
            memory = f"{total / MIB:.0f} | {row['outside_bytes'] / MIB:.0f}" if total else " | "
            lines.append(
                f"| {row['link']} | {row['name']} | {row['step_ms']:.1f} | {exposed} "
                f"| {row['sent_bytes'] / 1e6:.2f} | {memory} | {len(row['steps_ms'])} |"
            )
        return "\n".join([*lines, "", *(f"- {note}" for note in self.notes)]) + "\n"

    def save(self) -> None:
        if self.path is None:
            return
        document = {"tool": "against_nccl", **self.facts, "notes": self.notes}
        document.update(failures=self.failures, rows=self.rows())
        texts = {self.path: json.dumps(document, indent=1) + "\n"}
        texts[self.path.with_suffix(".md")] = self.table()
        for path, text in texts.items():
            draft = path.with_name(path.name + ".part")
            draft.write_text(text, encoding="utf-8")
            draft.replace(path)


def bits_per_second(link: str) -> float:
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([mg])bit", link)
    if link != "none" and match is None:
        raise argparse.ArgumentTypeError(f"'{link}' is no rate: write 10gbit, 500mbit or none")
    return float(match[1]) * {"m": 1e6, "g": 1e9}[match[2]] if match else float("inf")


def link_name(link: str) -> str:
    bits_per_second(link)
    return link


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def choose_launcher(options: argparse.Namespace, results: Results) -> list[str]:
    """Returns the command that starts a program on both hosts."""
    netlab = [str(HERE.parent / "netlab"), "-r", "none"]
    why = "--loopback was given"
    if not options.loopback:
        command = [*netlab, "-M", "--", "true"]
        probe = subprocess.run(command, capture_output=True, text=True, check=False)
        if probe.returncode == 0:
            return [*netlab, *(["-M"] if options.no_mps else []), "--"]
        why = " ".join(probe.stderr.split())
    results.note(
        f"No network namespaces ({why}). The ranks use the loopback interface, whose counter also "
        "has the bytes of other programs."
    )
    return [str(HERE.parent / "loopback"), "--"]


def contenders_at_once(options: argparse.Namespace) -> int:
    """Returns how many contenders have room on the GPU together."""
    if options.at_once or options.device != "cuda" or options.tiny:
        return int(options.at_once or sys.maxsize)
    query = ["nvidia-smi", "--query-gpu=memory.free", "--format=csv,noheader,nounits"]
    try:
        free = [int(word) for word in subprocess.check_output(query, text=True).split()][:2]
    except (OSError, ValueError, subprocess.CalledProcessError):
        return 1
    idle, running = 4096, 1536 * options.batch  # MiB of a rank, generous
    return int(max(1, (min(free) * len(free) // 2 - running) // idle))


@contextlib.contextmanager
def started(
    launcher: list[str], contenders: list[Contender], options: argparse.Namespace
) -> Iterator[list[Pair]]:
    """Starts the contenders' processes on both hosts, and ends them afterwards."""
    pairs = {one.name: Pair(one.name, options.timeout) for one in contenders}
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{folder}/driver")
        listener.listen(2 * len(contenders))
        listener.settimeout(0.5)
        job = {"driver": f"{folder}/driver", "device": options.device, "batch": options.batch}
        job["model"] = TINY if options.tiny else GPT2
        job["contenders"] = [dataclasses.asdict(one) for one in contenders]
        program = [sys.executable, "-B", str(HERE / "against_nccl_rank.py"), json.dumps(job)]
        hosts = subprocess.Popen([*launcher, *program])
        try:
            missing, deadline = 2 * len(contenders), time.monotonic() + 120  # to import PyTorch
            while missing and hosts.poll() is None and time.monotonic() < deadline:
                with contextlib.suppress(socket.timeout):
                    connection = Connection(listener.accept()[0].detach())
                    name, rank, pid = connection.recv()
                    pairs[name].ranks[rank] = (connection, pid)
                    missing -= 1
            yield list(pairs.values())
        finally:
            for pair in pairs.values():
                pair.stop()
            with contextlib.suppress(subprocess.TimeoutExpired):
                hosts.wait(5)
            hosts.terminate()


@contextlib.contextmanager
def surviving(pair: Pair, results: Results) -> Iterator[None]:
    """Ends a contender that fails, and lets the others go on."""
    try:
        yield
    except Failure as failure:
        pair.stop()
        results.failures[pair.name] = " ".join(str(failure).split())[:500]
        results.note(f"{pair.name} FAILED: {results.failures[pair.name]}")


def take_turns(
    pairs: list[Pair], options: argparse.Namespace, results: Results, end: float
) -> None:
    """Measures until all rounds are done, or the clock reaches `end`."""

    def alive() -> Iterator[Pair]:
        for pair in pairs:
            if time.monotonic() >= end:
                return results.note("The time of --seconds was over before all rounds were done.")
            if pair.name not in results.failures:
                yield pair
        return None

    # All make their CUDA contexts first, so that none counts as a contender's memory.
    with ThreadPoolExecutor(len(pairs)) as threads:
        built = [threads.submit(pair.call, "build") for pair in pairs]
    for pair, answers in zip(pairs, built):
        with surviving(pair, results):
            results.facts.update(answers.result()[0])
    for pair in alive():
        with surviving(pair, results):
            pair.measured("join", free_port())
            pair.turn(WARM_UP - 1)
            pair.turn(1)  # tells the bytes of a step
    if results.facts.get("gpus") == 1:
        results.note("Both ranks share one GPU, so each computes at about half its speed.")
    for link in options.links * options.rounds:
        for pair in alive():
            with surviving(pair, results):
                if refusal := max(pair.call("limit", link)):
                    results.note(f"{link} was not measured: {refusal}")
                    break
                seconds = max(8 * pair.sent_bytes / bits_per_second(link), 1e-9)
                steps = max(1, min(options.steps, int(options.turn_seconds / seconds)))
                results.add(link, pair, *pair.turn(steps))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--links", nargs="+", type=link_name, default=["10gbit", "none", "1gbit"])
    add("--compressor", default="preset:lean", help="Tersum's spec (preset:lean)")
    add("--only", default="", metavar="REGEX", help="contenders whose names match")
    add("--rounds", type=int, default=3, help="turns of each contender on each link (3)")
    add("--steps", type=int, default=8, help="timed steps of a turn, at most (8)")
    add("--turn-seconds", type=float, default=2, help="fewer steps if the link needs longer (2)")
    add("--seconds", type=float, default=float("inf"), help="no turn starts after this time")
    add("--timeout", type=float, default=120, help="seconds until a contender has hung (120)")
    add("--batch", type=int, default=8, help="sequences of a rank in a step (8)")
    add("--at-once", type=int, help="contenders on the GPU together (what its memory allows)")
    add("--device", choices=("cuda", "cpu"), default="cuda")
    add("--tiny", action="store_true", help="a model of 0.2 M parameters")
    add("--loopback", action="store_true", help="without network namespaces, and so without limits")
    add("--no-mps", action="store_true", help="ranks that share a GPU take turns on it")
    add("--json", type=Path, help="file for the results; the table is written beside it, as .md")
    options = parser.parse_args()
    if min(options.rounds, options.steps, options.batch, options.at_once or 1) < 1:
        parser.error("--rounds, --steps, --batch and --at-once must be at least 1")
    return options


def main() -> int:
    options = parse_options()
    end = time.monotonic() + options.seconds
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the ranks, too
    everybody = all_contenders(options.device, options.compressor)
    contenders = [
        one for one in everybody if one.name == ALONE or re.search(options.only, one.name)
    ]
    results = Results(options.json, [one.name for one in contenders], options.links)
    results.facts["batch"] = options.batch
    launcher = choose_launcher(options, results)
    together = contenders_at_once(options)
    if together < len(contenders):
        results.note(f"Contenders took turns in groups of {together}, one group after the other.")
    for first in range(0, len(contenders), together):
        if time.monotonic() < end:
            with started(launcher, contenders[first : first + together], options) as pairs:
                take_turns(pairs, options, results, end)
    results.save()
    print(results.table())
    timed = {name for _, name in results.measured}
    return 0 if not results.failures and len(timed) == len(contenders) else 1


if __name__ == "__main__":
    sys.exit(main())
