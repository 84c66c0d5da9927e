"""Command lines of nccl-tests give its table in tersum-nccl-tests, or a refusal with the flag."""

import json
import re
import shutil

import pytest
from compatibility.compatibility_support import run
from perf_programs import NCCL_TESTS, refusal, rows_of

pytestmark = pytest.mark.long

TITLES = "size count type redop root time algbw busbw #wrong time algbw busbw #wrong".split()
SMALL = ["-b", "64", "-e", "64", "-n", "2", "-g", "2", "--device", "host"]


def checked_rows(output):
    assert any(line.split()[1:14] == TITLES for line in output.splitlines()), output
    assert "# Out of bounds values : 0 OK\n" in output
    assert re.search(r"^# Avg bus bandwidth    : [\d.e-]+$", output, re.M), output
    return rows_of(output)


def table(arguments, test="all_reduce_perf", **variables):
    """Returns the rows of a small run. Later flags replace those of SMALL."""
    return checked_rows(run(NCCL_TESTS, test, *SMALL, *arguments.split(), **variables).stdout)


@pytest.mark.ci
def test_without_a_launcher_g_starts_ranks_and_n_counts_iterations(tmp_path):
    file = tmp_path / "result.json"
    words = "./build/all_reduce_perf -b 8 -e 128K -f 2 -g 3 -n 5 --device host -J".split()
    output = run(NCCL_TESTS, *words, file).stdout
    rows = checked_rows(output)
    assert "all_reduce_perf: 3 ranks" in output and " iters: 5 " in output
    assert [row[:5] for row in rows] == [
        [str(8 << power), str(2 << power), "float", "sum", "-1"] for power in range(15)
    ]
    for row, result in zip(rows, json.loads(file.read_text())["results"]):
        form = result["in_place"]
        assert form["bus_bw"] == pytest.approx(result["size"] / form["time"] / 1e3 * 4 / 3)
        assert float(row[9]) == pytest.approx(form["time"], abs=0.51) and row[12] == "0"


@pytest.mark.skipif(not shutil.which("mpirun.openmpi"), reason="Open MPI is not installed")
def test_mpirun_starts_the_ranks():
    mpirun = ["mpirun.openmpi", "--allow-run-as-root", "--oversubscribe", "-np", 2]
    words = "./build/all_gather_perf_mpi -b 1K -e 4K -f 2 -g 1 --device host".split()
    output = run(*mpirun, NCCL_TESTS, *words).stdout
    assert output.count("all_gather_perf: 2 ranks") == 1
    assert [row[1] for row in checked_rows(output)] == ["128", "256", "512"]


def test_under_a_launcher_several_gpus_for_a_process_are_refused():
    said = refusal(NCCL_TESTS, "all_reduce_perf", "-g", 8, ranks=2)
    assert said.count("-g 8: ") == 1 and "16 processes" in said


def test_i_is_a_step_in_bytes_and_capital_n_repeats():
    rows = table("--minbytes 0.5K --maxbytes=1.5k -i512 -N 2")
    assert [row[0] for row in rows] == ["512", "1024", "1536"] * 2


def test_all_types_operators_and_roots_are_checked():
    rows = table("-d all -o all -r -1 -w 0 -n 1", "reduce_perf")
    assert len({tuple(row[2:5]) for row in rows}) == len(rows) == 10 * 5 * 2
    assert {row[8] for row in rows} == {row[12] for row in rows} == {"0"}


@pytest.mark.parametrize(
    ("test", "missing"),
    [("reduce_scatter", []), ("broadcast", [5]), ("alltoall", [9]), ("sendrecv", [9])],
)
def test_a_form_that_tersum_lacks_has_no_time(test, missing):
    (row,) = table("", f"{test}_perf")
    assert [column for column in (5, 9) if row[column] == "N/A"] == missing


@pytest.mark.parametrize("flags", ["-z 1 -a 0 -p 1", "-z 2 -a 2 -T 60 -m 1", "-z 3 -a 3 -G 0 -R 0"])
def test_flags_of_timing_give_a_table(flags):
    (row,) = table(f"{flags} -c 0 -S 1")
    assert float(row[5]) > 0 and row[8] == "N/A"
    assert re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", " ".join(row[13:]))


@pytest.mark.parametrize(
    ("variables", "group"),
    [
        ({"NCCL_TESTS_SPLIT": "MOD 2"}, 2),
        ({"NCCL_TESTS_SPLIT": "or 0b11"}, 4),
        ({"NCCL_TESTS_SPLIT_MASK": "0x7"}, 1),
    ],
)
def test_a_split_makes_groups(variables, group):
    (row,) = table("-g 4", "all_gather_perf", **variables)
    assert int(row[1]) == 16 // group


@pytest.mark.parametrize(
    "flags",
    "-m 4,-I 1,-K 2,-C 1,-R 2,-D 1,-V 8,-M 1,-u 1,-x 1,-y 1,-d f8e4m3,-o mulsum,-b 1X,-b 1M,-i 0,"
    "-G 5,-r 2".split(","),
)
def test_other_values_are_refused_by_their_flag(flags):
    said = refusal(NCCL_TESTS, "reduce_perf", *SMALL, *flags.split())
    assert f": {flags.split()[0]} " in said


@pytest.mark.parametrize("test", ["all_gather", "reduce_scatter", "alltoall"])
def test_each_part_is_rounded_down_to_16_bytes(test):
    rows = table("-g 3 -b 32 -e 1M -f 32768 -d half", f"{test}_perf")
    assert [row[:2] for row in rows] == [["0", "0"], ["1048560", "174760"]]


@pytest.mark.parametrize(("least", "passes"), [("1e-12", True), ("100000", False)])
def test_a_health_check_fails_below_its_bandwidth(tmp_path, least, passes):
    file = tmp_path / "result.json"
    words = ["all_reduce_perf", *SMALL, "-a", 0, "-J", file]
    done = run(NCCL_TESTS, *words, check=False, NCCL_TESTS_MIN_BW=least)
    assert done.returncode == (0 if passes else 1)
    verdict = re.search(r"^# Avg bus bandwidth    : \S+ (\w+)$", done.stdout, re.M)[1]
    assert verdict == ("OK" if passes else "FAILED")
    assert json.loads(file.read_text())["average_bus_bandwidth"]["okay"] == passes


def test_a_bandwidth_that_is_no_number_is_refused():
    said = refusal(NCCL_TESTS, "all_reduce_perf", *SMALL, NCCL_TESTS_MIN_BW="fast")
    assert "NCCL_TESTS_MIN_BW=fast" in said


def test_unknown_tests_and_splits_are_refused():
    assert "all_reduce_perf" in refusal(NCCL_TESTS, "hypercube_perf")
    said = refusal(NCCL_TESTS, "all_reduce_perf", NCCL_TESTS_SPLIT="DIV 0")
    assert "NCCL_TESTS_SPLIT=DIV 0" in said


def test_sizes_beyond_the_memory_are_left_out():
    words = ["all_reduce_perf", *SMALL, "-b", "1M", "-e", "1024G", "-f", 1 << 20]
    output = run(NCCL_TESTS, *words).stdout
    assert "# -e is lowered to 1048576 bytes" in output and len(checked_rows(output)) == 1
    assert f"-b {1 << 40}: the free memory" in refusal(NCCL_TESTS, *words, "-b", "1024G")
