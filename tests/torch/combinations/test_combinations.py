"""The table of docs/reference/combinations.md. UPDATE_MANUAL=1 writes it anew."""

import importlib.util
import itertools
import os
import re
from pathlib import Path

import pytest
import rank_processes
from cells import MEMBERS, METHODS, RANKS, SOURCES, train_all, verdict
from ports import free_port

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

PAGE = Path(__file__).parents[3] / "docs/reference/combinations.md"
CELLS = list(itertools.product(SOURCES, METHODS, MEMBERS))
SECRET = {"TERSUM_SECRET": "of the elastic jobs"}
ENVIRONMENT = {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": str(RANKS), **SECRET}


@pytest.fixture(scope="module")
def results(job, device):
    """By cell, what each rank has got. DeepSpeed does not know the simulated GPU."""
    cells = [cell for cell in CELLS if "DeepSpeed" not in cell[0]]
    jobs = [(cells, SECRET)]
    if device == "cpu" and importlib.util.find_spec("deepspeed"):
        os.environ.setdefault("DS_ACCELERATOR", "cpu")
        rank_processes.preload("deepspeed")
        jobs.append(([cell for cell in CELLS if cell not in cells], ENVIRONMENT))
    found = {}
    for some, environment in jobs:
        ports = {cell: free_port() for cell in some}
        backend = "gloo" if device == "cpu" else "tersum"  # Gloo takes no simulated GPU
        ranks = job(
            train_all, ports, ranks=RANKS, backend=backend, environment=environment, timeout=400
        )
        found.update({cell: [one[cell] for one in ranks] for cell in some})
    return found


def row_of(source, members, results):
    cells = [(source, method, members) for method in METHODS]
    verdicts = []
    for cell in cells:
        try:
            verdicts.append(verdict(cell, results[cell]))
        except AssertionError as error:
            raise AssertionError(f"{cell}: {error}") from error
    return f"| {' | '.join([members, source, *verdicts])} |"


def test_each_cell_works_or_is_refused_as_the_manual_says(results, device):
    if device not in ("cpu", "simgpu"):
        pytest.skip("the manual has no table for real GPUs")
    page = PAGE.read_text()
    table = re.search(r"## What works together\n\n\|.*\n\|-.*\n((?:\|.*\n)*)", page)
    written, rows = table[1].splitlines(), []
    for members, source in itertools.product(MEMBERS, SOURCES):
        if (source, "DeMo", members) in results:
            rows.append(row_of(source, members, results))
        else:  # DeepSpeed is not there
            rows += [row for row in written if row.startswith(f"| {members} | {source} |")]
    if os.environ.get("UPDATE_MANUAL"):
        PAGE.write_text(page[: table.start(1)] + "\n".join(rows) + "\n" + page[table.end(1) :])
    else:
        assert rows == written
