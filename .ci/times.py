"""Writes the time of each suite as Markdown.

usage: times.py PARTS REPORT...

PARTS is a file with a name and its seconds in each line, and each REPORT is a JUnit report of ctest
in a preset's folder. .ci/run writes the result into build/times.md.
"""

from __future__ import annotations

import collections
import re
import sys
import xml.etree.ElementTree as xml
from collections.abc import Iterable
from pathlib import Path

LEAST_SECONDS = 20  # Quicker suites share one row.


def suite_of(test: str) -> str:
    """Returns the name under which a test of ctest counts."""
    if test.startswith("perf."):
        return "perf"
    if test[0].isupper():
        return "single cases of GoogleTest"
    return re.sub(r"\.\d+$", "", test)


def seconds_of_suites(reports: Iterable[Path]) -> dict[tuple[str, str], float]:
    """Returns the seconds of each pair of a preset and a suite. A missing report has none."""
    seconds: dict[tuple[str, str], float] = collections.defaultdict(float)
    for report in filter(Path.exists, reports):
        for case in xml.parse(report).iter("testcase"):
            seconds[report.parent.name, suite_of(case.attrib["name"])] += float(case.get("time", 0))
    return seconds


def page(parts: str, seconds: dict[tuple[str, str], float]) -> str:
    """Returns a table of the parts, and one of the suites with the slowest first."""
    lines = ["| part | seconds |", "|---|---|"]
    lines += [f"| {' | '.join(line.rsplit(maxsplit=1))} |" for line in parts.splitlines()]
    lines += ["", "| preset | suite | seconds |", "|---|---|---|"]
    for (preset, suite), time in sorted(seconds.items(), key=lambda pair: -pair[1]):
        if time >= LEAST_SECONDS:
            lines.append(f"| {preset} | {suite} | {time:.0f} |")
    quick = [time for time in seconds.values() if time < LEAST_SECONDS]
    lines.append(f"| | {len(quick)} quicker suites | {sum(quick):.0f} |")
    return "\n".join(lines)


if __name__ == "__main__":
    print(page(Path(sys.argv[1]).read_text(), seconds_of_suites(map(Path, sys.argv[2:]))))
