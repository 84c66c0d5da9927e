"""Compares two results of examples/torch/fine_tune_sharded.py, in a table and in a picture."""

from __future__ import annotations

import json
import re
import statistics
from pathlib import Path
from typing import NamedTuple

LARGEST_DIFFERENCE = 0.02  # of the held-out losses
COLOURS = "#666666", "#0072b2", "#bbbbbb"  # of the baseline, the compressed run and the ring
RING = "a bf16 ring, as NCCL's"


class Run(NamedTuple):
    """What one run has measured. Times and bytes are medians of its steps."""

    name: str
    seconds: float
    megabytes: float  # A host sends them in a step.
    ring_megabytes: float  # It would send these with ring collectives.
    loss_before: float
    loss_after: float
    total_seconds: float  # All steps together take them.


def read_run(name: str, file: Path, hosts_in_counter: int) -> Run:
    """Reads the example's JSON file, whose bytes are those of so many hosts together."""
    result = json.loads(file.read_text(encoding="utf-8"))
    seconds = [step["seconds"] for step in result["steps"]]
    sent = [step["bytes"] for step in result["steps"]]
    # A step gathers all weights, gathers the blocks again, and reduce-scatters all gradients. Each
    # of two hosts sends half of these elements, of two bytes each.
    ring = 2 * result["parameters"] + result["in_blocks"]
    return Run(
        name,
        statistics.median(seconds),
        statistics.median(sent) / hosts_in_counter / 1e6,
        ring / 1e6,
        result["before"],
        result["after"],
        sum(seconds),
    )


def table(plain: Run, compressed: Run, mbit: float) -> str:
    """Returns a Markdown table of both runs and of a ring, and a sentence that sums it up."""
    rows = [["run", "a step takes", "a host sends in a step", "held-out loss"], ["---"] * 4]
    for run in plain, compressed:
        loss = f"{run.loss_after:.3f}, from {run.loss_before:.3f}"
        rows.append([run.name, f"{run.seconds:.2f} s", f"{run.megabytes:.1f} MB", loss])
    ring = plain.ring_megabytes
    transfer = f"{8 * ring / mbit:.2f} s for the transfer alone"
    rows.append([f"{RING} (computed)", transfer, f"{ring:.1f} MB", ""])
    widths = [max(map(len, column)) for column in zip(*rows)]
    lines = [f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows]
    change = 100 * (compressed.loss_after / plain.loss_after - 1)
    summary = (
        f"With the variable, steps are {plain.seconds / compressed.seconds:.1f} times as fast, "
        f"and send {100 * compressed.megabytes / ring:.0f} % of a ring's bytes.\n"
        f"The held-out loss differs by {change:+.2f} %."
    )
    return "\n".join([*lines, "", summary])


def picture(plain: Run, compressed: Run, title: str, file: Path) -> None:
    """Draws the time and the bytes of a step, and the held-out loss, into an SVG file."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    runs = plain, compressed
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "tersum", "font.size": 9}):
        figure = Figure(figsize=(9, 3.6), layout="constrained")
        figure.suptitle(title)
        times, sizes, losses = figure.subplots(1, 3, width_ratios=(2, 3, 6))
        bars = times.bar(range(2), [run.seconds for run in runs], color=COLOURS)
        times.bar_label(bars, fmt="%.2f")
        times.set(title="seconds of a step", xticks=[])
        heights = [plain.megabytes, compressed.megabytes, plain.ring_megabytes]
        bars = sizes.bar(range(3), heights, color=COLOURS)
        sizes.bar_label(bars, fmt="%.1f")
        sizes.set(title="MB that a host sends in a step", xticks=[])
        for run, colour in zip(runs, COLOURS):
            end = run.total_seconds, run.loss_after
            losses.plot([0, end[0]], [run.loss_before, end[1]], "o:", color=colour)
            losses.annotate(f"{end[1]:.3f}", end, (6, 4), textcoords="offset points")
        losses.set(title="held-out loss, before and after", xlabel="seconds of training")
        losses.margins(0.12)
        for axes in times, sizes, losses:
            axes.spines[["top", "right"]].set_visible(False)
        names = [plain.name, compressed.name, f"{RING} (computed)"]
        figure.legend(bars, names, loc="outside lower center", ncols=3, frameon=False)
        figure.savefig(file, metadata=dict.fromkeys(["Creator", "Date", "Format", "Type"]))


def faults(plain: Run, compressed: Run, output: str) -> list[str]:
    """Returns what is wrong with the compressed run, which has printed `output`."""
    found = []
    unwrapped = output.replace("\ntersum:     ", " ")
    if not re.search("tersum: takes over .* with preset:lean", unwrapped):
        found.append("Tersum has not taken the job over with preset:lean; its log says why")
    if not abs(compressed.loss_after / plain.loss_after - 1) <= LARGEST_DIFFERENCE:
        found.append(f"the held-out losses differ by more than {100 * LARGEST_DIFFERENCE:.0f} %")
    if compressed.loss_after >= compressed.loss_before:
        found.append("the compressed run has not lowered the held-out loss")
    return found
