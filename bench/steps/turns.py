"""Times training steps in turns, and prints each beside a peer and beside its floor.

The floor is the larger of two times: that of the step without an exchange, and that which the
bytes of a host take on its link.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

ALONE = "alone"
WARM_UP = 3  # PyTorch's hook for PowerSGD begins in the third step.
HEADER = (
    "| way | ms | MB sent | alone, ms | floor, ms | above it, ms | peer | its ms | gain |\n"
    "|---|---|---|---|---|---|---|---|---|"
)
Step = Callable[[], object]


class Medians(NamedTuple):
    milliseconds: float
    megabytes: float  # that this host has sent


def parser_for(description: str | None) -> argparse.ArgumentParser:
    """Returns a parser with the options that all these programs have."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--gbit", type=float, default=10, help="the link's rate, for the floor")
    parser.add_argument("--rounds", type=int, default=7, help="the most that are timed")
    parser.add_argument("--seconds", type=float, default=20, help="no round begins after these")
    return parser


def let_nccl_use_the_link() -> None:
    """NCCL refuses two ranks of a host on one GPU, so each rank poses as a host."""
    os.environ.update(NCCL_HOSTID=f"rank-{os.environ['RANK']}", NCCL_NET="Socket")
    os.environ.update(NCCL_SOCKET_NTHREADS="2", NCCL_NSOCKS_PERTHREAD="4")
    os.environ.setdefault("NCCL_SOCKET_IFNAME", os.environ.get("TERSUM_INTERFACE", "eth0"))


def sent_bytes() -> int:
    """Returns the kernel's count for the job's interface. On loopback it is that of all ranks."""
    for line in Path("/proc/net/dev").read_text(encoding="ascii").splitlines():
        name, _, counts = line.partition(":")
        if name.strip() == os.environ.get("TERSUM_INTERFACE", "eth0"):
            return int(counts.split()[8])
    return 0


def in_turns(
    steps: Mapping[str, Step], any_rank: Callable[[bool], bool], options: argparse.Namespace
) -> dict[str, Medians]:
    """Runs each step once in each round, and returns the medians. At least one round is timed.

    A step returns when its GPU is idle. `any_rank` is a collective "or", by which the ranks begin
    each step together.
    """
    samples: dict[str, list[tuple[float, float]]] = {way: [] for way in steps}
    end = time.perf_counter() + options.seconds
    for number in range(WARM_UP + options.rounds):
        if any_rank(number > WARM_UP and time.perf_counter() > end):
            break
        for way, step in steps.items():
            before = sent_bytes()
            any_rank(False)
            begin = time.perf_counter()
            step()
            seconds = time.perf_counter() - begin
            any_rank(False)  # All that this host has sent has arrived then.
            samples[way].append((seconds * 1e3, (sent_bytes() - before) / 1e6))
    return {
        way: Medians(*map(statistics.median, zip(*its[WARM_UP:]))) for way, its in samples.items()
    }


def print_row(way: str, peer: str, medians: Mapping[str, Medians], gbit: float) -> None:
    """Prints a row of the table under HEADER."""
    own, theirs = medians[way], medians[peer].milliseconds
    alone = medians[ALONE].milliseconds
    floor = max(alone, 8 * own.megabytes / gbit)
    numbers = own.milliseconds, own.megabytes, alone, floor, own.milliseconds - floor
    cells = [way, *(f"{number:.1f}" for number in numbers), peer, f"{theirs:.1f}"]
    print("|", " | ".join(cells), f"| {theirs / own.milliseconds:.2f} |", flush=True)
