#!/usr/bin/env python3
"""Draws two steps of a timeline from TERSUM_TRACE as an SVG file, for the manual.

usage: plot_timeline.py timeline.json picture.svg
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import matplotlib.pyplot as plt

ROWS = {"step": "steps", "compute": "compute", "wait": "waits", "slice": "gradients"}
ROWS["weights"] = "weights"
COLOURS = {"input": "#bbbbbb", "forward": "#88ccee", "backward": "#44aa99", "optimizer": "#117733"}
COLOURS |= {"step": "#dddddd", "wait": "#ee8866", "slice": "#ddcc77", "weights": "#aa99dd"}


def main(timeline: str, picture: str) -> None:
    """Draws the last two complete steps of each rank."""
    events = json.loads(Path(timeline).read_text(encoding="utf-8"))["traceEvents"]
    spans = [event for event in events if event["ph"] == "X" and event["cat"] in ROWS]
    *_, first, last = (span for span in spans if span["cat"] == "step" and span["pid"] == 0)
    begin, length = first["ts"], (last["ts"] + last["dur"] - first["ts"]) / 1e3
    ranks = sorted({span["pid"] for span in spans})
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "tersum", "font.size": 9})
    figure, axes = plt.subplots(len(ranks), sharex=True, figsize=(9, 3.6), layout="constrained")
    for span in spans:
        left, width = (span["ts"] - begin) / 1e3, span["dur"] / 1e3
        if left < -1 or left > length or width < length / 500:
            continue
        axis, row, name = axes[span["pid"]], list(ROWS).index(span["cat"]), span["name"]
        colour = COLOURS.get(name) or COLOURS.get(span["cat"])
        axis.barh(row, width, left=left, color=colour, edgecolor="white", linewidth=0.5)
        if name in COLOURS and width > length * len(name) / 130:
            label = f"step {span['args']['step']}" if name == "step" else name
            axis.text(left + width / 2, row, label, ha="center", va="center", clip_on=True)
    for rank, axis in zip(ranks, axes):
        axis.set_yticks(range(len(ROWS)), list(ROWS.values()))
        axis.set(ylabel=f"rank {rank}", xlim=(0, length), ylim=(len(ROWS) - 0.5, -0.5))
    axes[-1].set_xlabel("milliseconds")
    figure.savefig(picture, metadata={"Date": None})


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
