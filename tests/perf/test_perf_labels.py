"""tersum-perf measures what its table says."""

import pytest
from compatibility.compatibility_support import run
from perf_programs import PERF, measure, refusal, rows_of

RATIO = 10  # The column of a table with a compressor.


def test_an_emulated_link_is_named(tmp_path):
    output, document = measure(tmp_path, "allreduce -b 1K -e 1K", TERSUM_EMULATE="1gbit,50us")
    assert "# emulated: 2 hosts on one machine, TERSUM_EMULATE=1gbit,50us\n" in output
    assert "1gbit,50us" in document["emulation"]
    assert document["transport"] == "tcp" and "# transport tcp," in output


def test_the_transport_that_auto_chose_is_named(tmp_path):
    output, document = measure(tmp_path, "allreduce -b 1K -e 1K", TERSUM_COMPRESSOR="preset:lean")
    assert document["transport"] == "shm" and "# transport shm," in output
    assert document["routes"] and all("inside a host" in route for route in document["routes"])
    assert "emulat" not in output + str(document)
    assert "nothing is compressed here: TERSUM_COMPRESSOR" in output


def test_hosts_with_several_ranks_get_both_transports_and_the_ratio_of_their_link():
    script = 'TERSUM_HOST_ID=host$((TERSUM_RANK / 2)) exec "$@"'
    words = "reducescatter -b 1M -e 1M -i 1 -w 0 --compressor preset:lean".split()
    output = run("sh", "-c", script, "sh", PERF, *words, ranks=4).stdout.replace("[0] ", "")
    assert "# transport shm+tcp," in output and "# emulated: 2 hosts on one machine\n" in output
    (row,) = rows_of(output)
    assert float(row[-1]) == pytest.approx(32 / 4.25, rel=0.01)
    assert float(row[RATIO]) < 2  # Most bytes stay inside the hosts, uncompressed.


def test_a_low_rank_method_gets_a_matrix_and_no_dense_row(tmp_path):
    output, document = measure(tmp_path, "allreduce -b 4 -e 1M -f 8 --compressor powersgd+ef")
    assert [size["size_bytes"] for size in document["left_out"]] == [4, 32, 256]
    assert output.count("# left out:") == 3
    for row, result in zip(rows_of(output), document["results"]):
        rows, columns = result["shape"]
        assert row[-1] == f"{rows}x{columns}" and rows * columns == result["count"]
        assert result["ratio"] == pytest.approx(rows * columns / (4 * (rows + columns)))
        assert float(row[RATIO]) == pytest.approx(result["ratio"], abs=0.01)
    assert document["results"][-1]["size_bytes"] == 1 << 20


def test_a_prime_number_of_elements_is_cut_to_a_matrix(tmp_path):
    size = 4 * 10007
    _, document = measure(tmp_path, f"allreduce -b {size} -e {size} --compressor acpsgd+ef")
    assert document["results"][0]["shape"] == [100, 100]


def test_a_run_without_a_compressed_size_is_refused():
    said = refusal(PERF, "allreduce", "-n", 2, "-e", 64, "--compressor", "atomo")
    assert "--compressor atomo was timed at no size" in said


def test_delta_sends_more_the_more_weights_change(tmp_path):
    sent = []
    for changed in ("0", "5%", "0.5"):
        output, document = measure(
            tmp_path, f"allgather -b 1M -e 1M --compressor delta --changed {changed}"
        )
        (result,) = document["results"]
        assert result["wrong"] == 0 and result["max_abs_error"] == 0
        assert document["dtype"] == "bf16" and "# emulated: 2 hosts" in output
        sent.append(result["wire_bytes_per_rank"] / result["count"])
    # To say which weights have changed, and in which direction, takes 0.34 and 1.5 bits for each.
    assert sent[0] < 0.001 and 0.34 / 8 < sent[1] < 0.1 and 1.5 / 8 < sent[2] < 0.5


@pytest.mark.parametrize(
    ("arguments", "variables", "reason"),
    [
        ("allgather --compressor delta", {"TERSUM_HOST_ID": "same"}, "only between hosts"),
        ("allgather --compressor delta", {"TERSUM_DELTA_BYTES": "1K"}, "TERSUM_DELTA_BYTES"),
        ("allreduce --compressor delta", {}, "belongs to allgather"),
        ("allgather --compressor delta --changed 5", {}, "--changed 5"),
        ("allgather --compressor fp16 --changed 5%", {}, "--changed needs"),
        ("allgather --compressor qint+ef", {}, "without state"),
        ("allreduce -g 1", {}, "tersum-nccl-tests"),
    ],
)
def test_what_cannot_be_measured_is_refused(arguments, variables, reason):
    words = [*arguments.split(), "-n", 2, "-b", "64K", "-e", "64K"]
    assert reason in refusal(PERF, *words, **variables)


def test_the_help_says_how_the_flags_differ_from_those_of_nccl_tests():
    output = run(PERF, "--help").stdout
    assert "There -n counts iterations" in output and "tersum-nccl-tests" in output
