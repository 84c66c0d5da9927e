"""Draws the first page's chart from the manual's table of steps on a card.

python3 bench/torch/card_chart.py            writes docs/guide/card.svg
python3 bench/torch/card_chart.py --check    fails if that file does not show the table
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
PAGE, CHART = ROOT / "docs/reference/performance.md", ROOT / "docs/guide/card.svg"
NCCL, TERSUM, ALONE = "NCCL", "`TERSUM_AUTO`", "computing alone"  # the table's columns
COLOURS = {NCCL: "#8c8c8c", TERSUM: "#1f6fb5", ALONE: "#bcd4e6"}
# The bars of each job: a label, a way and a column. An empty cell gets no bar.
JOBS = {
    "Full fine-tuning": [
        ("shards on NCCL", "fsdp", NCCL),
        ("replicas on NCCL", "ddp", NCCL),
        ("ZeRO++ on NCCL", "zero3/plus", NCCL),
        ("shards with Tersum", "fsdp", TERSUM),
        ("replicas with Tersum", "ddp", TERSUM),
        (ALONE, "fsdp", ALONE),
    ],
    "Four micro-batches": [
        ("replicas on NCCL", "ddp/4", NCCL),
        ("replicas with Tersum", "ddp/4", TERSUM),
    ],
    "LoRA": [
        ("shards on NCCL", "fsdp/lora", NCCL),
        ("replicas on NCCL", "ddp/lora", NCCL),
        ("offloaded, no exchange", "fsdp/bf16/lora/offload", ALONE),
        ("shards with Tersum", "fsdp/lora", TERSUM),
        (ALONE, "fsdp/lora", ALONE),
    ],
}
TITLE = "A step of 1.1 B parameters at 10 Gbit/s. Two emulated hosts share one H200."
FOOT = "Shards: FSDP2. Replicas: DDP. Offloaded: replicas whose weights lie in host memory."
WIDTH, LEFT, LONGEST, ROW = 780, 310, 330, 22  # in pixels


class Bar(NamedTuple):
    """One cell of the table."""

    label: str
    column: str
    milliseconds: int


def recorded() -> dict[str, list[Bar]]:
    """Returns the bars of each job."""
    section = PAGE.read_text(encoding="utf-8").partition("## A sharded model beside NCCL")[2]
    table = next(block for block in section.split("\n\n") if block.startswith("|"))
    head, _, *rows = ([cell.strip() for cell in row.split("|")] for row in table.splitlines())
    by_way = {row[head.index("way")].strip("`"): dict(zip(head, row)) for row in rows}
    jobs: dict[str, list[Bar]] = {job: [] for job in JOBS}
    for job, bars in JOBS.items():
        for label, way, column in bars:
            if time := by_way[way][column]:
                jobs[job].append(Bar(label, column, int(time.replace(",", ""))))
    return jobs


def drawn(jobs: dict[str, list[Bar]]) -> str:
    """Returns an SVG with a group of bars for each job."""
    longest = max(bar.milliseconds for bars in jobs.values() for bar in bars)
    parts, top = [f'<text x="12" y="24" font-weight="bold">{TITLE}</text>'], 2 * ROW
    for job, bars in jobs.items():
        parts.append(f'<text x="12" y="{top + 14}" font-weight="bold">{job}</text>')
        for label, column, time in bars:
            length, line = round(LONGEST * time / longest), top + 14
            paint = f'fill="{COLOURS[column]}"'
            figure = f"{time:,} ms"
            parts += [
                f'<text x="{LEFT - 8}" y="{line}" text-anchor="end">{label}</text>',
                f'<rect x="{LEFT}" y="{top}" width="{length}" height="18" {paint}/>',
                f'<text x="{LEFT + length + 6}" y="{line}">{figure}</text>',
            ]
            top += ROW
        top += ROW // 2
    parts.append(f'<text x="12" y="{top + 10}" fill="#555">{FOOT}</text>')
    size = f'width="{WIDTH}" height="{top + ROW}" font-family="sans-serif" font-size="13"'
    start = f'<svg xmlns="http://www.w3.org/2000/svg" {size}>'
    return "\n".join([start, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"])


def main() -> None:
    """Writes or checks the chart."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--check", action="store_true")
    is_check, chart = parser.parse_args().check, drawn(recorded())
    if not is_check:
        CHART.write_text(chart, encoding="utf-8")
    elif CHART.read_text(encoding="utf-8") != chart:
        sys.exit(f"{CHART} does not show the table of {PAGE}: run bench/torch/card_chart.py")


if __name__ == "__main__":
    main()
