"""The tables of bench/results/short_tasks.md as evidence for tersum-plan.

`python3 tests/plan/short_tasks.py` writes bench/results/short_tasks.csv from them.
"""

import csv
import io
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EVIDENCE = ROOT / "bench/results/short_tasks.csv"
COLUMNS = (
    "task,optimizer,kind,spec,ranks,seeds,steps,"
    "loss,dense_loss,accuracy,dense_accuracy,steps_to_dense_loss"
).split(",")
DIGITS = {"task": "a small convolutional network on digits", "optimizer": "sgd", "steps": 500}
TEXT = {"task": "a tiny transformer on the short text task", "optimizer": "adamw", "steps": 400}
# The heading of each table, how its command begins, and its task.
TABLES = [
    ("Handwritten digits", "tersum-compare qint", DIGITS),
    ("English text letter by letter", "tersum-compare qint", TEXT),
    ("All methods on digits", "tersum-compare --all --tasks digits", DIGITS),
    ("All methods on text", "tersum-compare --all --tasks text", TEXT),
]


def find(pattern, page):
    found = re.search(pattern, page, re.M)
    assert found, f"short_tasks.md has no '{pattern}' any more: change TABLES in {__file__}"
    return found


def rows_of(page, heading, command, task):
    command = find(rf"^{command}.*", page)[0]
    ranks = find(r"(\d+) ranks", command)[1]
    seeds = find(r"(?<=--seeds )\d+|\d+(?= seeds)", command)[0]
    table = find(r"(^\|.*\n)+", page[find(f"^#+ {heading}", page).end() :])[0]
    header, _, *lines = (line.strip("| ").split(" | ") for line in table.splitlines())
    result, reached = header[1], header.index("steps to that of dense")
    dense = next(cells[1] for cells in lines if cells[0] == "`none`")
    for cells in lines:
        yield {
            **task,
            "kind": "compressor",
            "spec": cells[0].strip("`"),
            "ranks": ranks,
            "seeds": seeds,
            result: cells[1].split()[0],
            f"dense_{result}": dense.split()[0],
            "steps_to_dense_loss": cells[reached].strip("–"),
        }


def evidence():
    page = (ROOT / "bench/results/short_tasks.md").read_text(encoding="utf-8")
    text = io.StringIO()
    writer = csv.DictWriter(text, COLUMNS, lineterminator="\n")
    writer.writeheader()
    for table in TABLES:
        writer.writerows(rows_of(page, *table))
    return text.getvalue()


if __name__ == "__main__":
    EVIDENCE.write_text(evidence(), encoding="utf-8")
