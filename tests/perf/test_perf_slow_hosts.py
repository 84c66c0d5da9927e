"""tersum-perf names a slow host. The jobs' contrast is beyond any load; links_cases.cpp has the
verdicts on given measurements."""

import json

import pytest
from compatibility.compatibility_support import run
from perf_programs import PERF, measure, refusal, rows_of

pytestmark = pytest.mark.long


def test_links_names_the_host_of_a_limited_link(tmp_path):
    file = tmp_path / "links.json"
    script = 'TERSUM_HOST_ID=node$((TERSUM_RANK % 4)) exec "$@"'
    words = ["sh", "-c", script, "sh", PERF, "links", "--json", file]
    output = run(*words, ranks=5, TERSUM_EMULATE="1gbit;0=1mbit").stdout.replace("[0] ", "")
    assert "# SLOW (*): host 0 (node0, ranks 0 4) sends and receives at " in output
    assert "# bandwidth (Mbit/s)" in output and len(rows_of(output)) == 2 * 4
    document = json.loads(file.read_text())
    assert document["matrix_hosts"][0] == {"name": "node0", "ranks": [0, 4]}
    slow = document["slow"][0]
    assert (slow["host"], slow["peer"], slow["direction"]) == (0, None, "both")
    assert 0 in slow["ranks"]
    for key in ("bandwidth_gbit_per_s", "latency_us"):
        measured = [[bool(cell) for cell in row] for row in document[key]]
        assert measured == [[a != b for b in range(4)] for a in range(4)]


def test_a_collective_names_its_slowest_rank(tmp_path):
    output, document = measure(
        tmp_path, "alltoall -b 48K -e 48K --no-check", ranks=3, TERSUM_EMULATE="1gbit;2=1mbit"
    )
    assert "# Slowest rank : 2 on " in output
    slowest = document["slowest_rank"]
    assert slowest["rank"] == 2 and slowest["stands_out"] and len(slowest["times_us"]) == 3


def test_a_slow_link_does_not_read_as_zero(tmp_path):
    output, document = measure(tmp_path, "allreduce -b 4 -e 64K -f 128", TERSUM_EMULATE="30mbit")
    assert "(Mbit/s)" in output and "GB/s" not in output
    for row, result in zip(rows_of(output), document["results"]):
        mbit = 8e3 * result["in_place"]["algbw_gb_per_s"]
        assert float(row[10]) == pytest.approx(mbit, rel=0.06)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [("", "this job has one"), ("--compressor fp16", "--compressor does not go with links")],
)
def test_links_refuses_what_it_cannot_measure(arguments, reason):
    assert reason in refusal(PERF, "links", "-n", 2, *arguments.split())
