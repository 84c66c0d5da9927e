"""Draws the first page's chart from the manual's table of steps on a card.

python3 bench/torch/card_chart.py            writes docs/guide/card.svg
python3 bench/torch/card_chart.py --check    fails if that file does not show the table
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE, CHART = ROOT / "docs/reference/performance.md", ROOT / "docs/guide/card.svg"
JOBS = {"fsdp": "FSDP2", "zero3": "ZeRO 3", "ddp": "DDP"}
COLOURS = {
    "NCCL": "#8c8c8c",
    "ZeRO++": "#d08a2e",
    "`TERSUM_AUTO`": "#1f6fb5",
    "computing alone": "#bcd4e6",
}
TITLE = "A step of 1.1 B parameters at 10 Gbit/s. Two emulated hosts share one H200."
WIDTH, LEFT, LONGEST, ROW = 720, 200, 440, 22  # in pixels


def recorded() -> dict[str, dict[str, int]]:
    """Returns the milliseconds of each job's step, by the table's columns that have a figure."""
    section = PAGE.read_text(encoding="utf-8").partition("## A sharded model beside NCCL")[2]
    table = next(block for block in section.split("\n\n") if block.startswith("|"))
    head, _, *rows = ([cell.strip() for cell in row.split("|")] for row in table.splitlines())
    by_way = {row[head.index("way")].strip("`"): dict(zip(head, row)) for row in rows}
    return {
        job: {
            name: int(by_way[way][name].replace(",", "")) for name in COLOURS if by_way[way][name]
        }
        for way, job in JOBS.items()
    }


def drawn(jobs: dict[str, dict[str, int]]) -> str:
    """Returns an SVG with a group of bars for each job."""
    longest = max(max(times.values()) for times in jobs.values())
    parts, top = [f'<text x="12" y="24" font-weight="bold">{TITLE}</text>'], 2 * ROW
    for job, times in jobs.items():
        parts.append(f'<text x="12" y="{top + 14}" font-weight="bold">{job}</text>')
        for name, time in times.items():
            length, line = round(LONGEST * time / longest), top + 14
            parts += [
                f'<text x="{LEFT - 8}" y="{line}" text-anchor="end">{name.strip("`")}</text>',
                f'<rect x="{LEFT}" y="{top}" width="{length}" height="18" fill="{COLOURS[name]}"/>',
                f'<text x="{LEFT + length + 6}" y="{line}">{time:,} ms</text>',
            ]
            top += ROW
        top += ROW // 2
    style = 'font-family="sans-serif" font-size="13"'
    start = f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{top}" {style}>'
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
