"""With a given network, tersum-plan gives the same prediction for the same table."""

import json

import pytest
from compatibility.compatibility_support import BUILD, run

pytestmark = pytest.mark.long

TABLE = "name,numel,gap_us\nhead,4096000,0\nbody,16777216,900\nembed,2048000,1500\n"


def plan(table, *options, ranks=None):
    command = [BUILD / "src/tools/tersum-plan", table, "--ranks", 8, "--gbit", 10, "--json"]
    output = run(*command, "-c", "fp16;preset:small;topk+ef", *options, ranks=ranks).stdout
    return json.loads(output.replace("[0] ", ""))


def test_every_run_gives_the_same_numbers(tmp_path):
    table = tmp_path / "step.csv"
    table.write_text(TABLE)
    first = plan(table)
    dense, half, small, _ = (one["sent_ratio"] for one in first["compressors"])
    assert (dense, half) == (1.75, 0.875) and 1 / 7.6 < small / dense < 1 / 7.5
    assert plan(table) == first
    assert plan(table, ranks=3) == first
    table.write_text("A title\r\n\r\n" + TABLE.replace(",", ";").replace("\n", "\r\n"))
    assert plan(table) == first


def test_measure_takes_the_times_of_this_machine(tmp_path):
    table = tmp_path / "step.csv"
    table.write_text(TABLE)
    assumed, measured = plan(table), plan(table, "--measure")
    assert "assumed" in assumed["network"] and "assumed" not in measured["network"]
    assert assumed["compressors"][0]["start_up_us"] == 100
    assert measured["compressors"][0]["start_up_us"] != 100
