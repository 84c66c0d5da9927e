"""One run of tersum-perf compares compressors, and draws them."""

from xml.etree import ElementTree

import pytest
from perf_programs import PERF, measure, refusal, rows_of

GAIN = 14  # The column of a table with compressors.


def texts_of(file):
    return [node.text for node in ElementTree.parse(file).iter() if node.tag.endswith("text")]


def test_each_compressor_gets_its_gain_and_its_error(tmp_path):
    specs = ["fp16", "qint:bits=8,block=64", "none", "topk+ef"]
    picture = tmp_path / "charts.svg"
    flags = f"--compressor {specs[0]},{specs[1]} {specs[2]} --compressor {specs[3]}"
    output, document = measure(tmp_path, f"-b 16K -e 64K --svg {picture} {flags} allreduce")
    results = document["results"]
    assert [result["compressor"] for result in results] == specs * 2
    for row, result in zip(rows_of(output), results):
        assert row[-1] == result["compressor"]
        assert result["gain"] == pytest.approx(result["dense_time_us"] / result["time_us"])
        assert float(row[GAIN]) == pytest.approx(result["gain"], rel=0.06)
    half, byte, exact, sparse = (result["relative_l2_error"] for result in results[4:])
    assert exact < 1e-6 < half < byte < 0.1 < sparse
    texts = texts_of(picture)
    assert {*specs, "dense", "exact", "Gain over the dense call at 64 KiB"} <= set(texts)


@pytest.mark.parametrize(
    ("collective", "taken", "not_taken"),
    [
        ("allreduce", {"preset:safe", "sign+ef", "powersgd+ef"}, {"none", "lean", "sign"}),
        ("allgather", {"preset:lean", "sign"}, {"preset:safe", "powersgd", "ecq"}),
    ],
)
def test_all_takes_what_suits_the_collective(tmp_path, collective, taken, not_taken):
    picture = tmp_path / "charts.svg"
    _, document = measure(tmp_path, f"{collective} -b 16K -e 16K --compressor all --svg {picture}")
    measured = {result["compressor"] for result in document["results"]}
    assert len(measured) > 20 and taken <= measured and not not_taken & measured
    assert any(text.endswith(" others") for text in texts_of(picture))


def test_the_variable_for_sums_leaves_the_dense_call_exact(tmp_path):
    variables = {"TERSUM_SUM_COMPRESSOR": "preset:lean", "TERSUM_EMULATE": "10gbit"}
    output, document = measure(tmp_path, "allreduce -b 256K -e 256K", **variables)
    dense = document["results"][0]["in_place"]
    assert dense["wrong"] == 0 and dense["wire_bytes_per_rank"] >= 256 << 10
    assert "# TERSUM_SUM_COMPRESSOR does not apply here" in output


def test_delta_is_compared_in_the_weights_type(tmp_path):
    _, document = measure(tmp_path, "allgather -b 64K -e 64K --compressor fp8 delta")
    lossy, delta = document["results"]
    assert document["dtype"] == "bf16" and delta["max_abs_error"] == 0 < lossy["max_abs_error"]


def test_plain_calls_are_drawn_too(tmp_path):
    picture = tmp_path / "charts.svg"
    measure(tmp_path, f"allreduce -b 0 -e 1K --svg {picture}")
    assert {"Time of a call", "in place", "out of place", "1 KiB"} <= set(texts_of(picture))


def test_one_bad_spec_refuses_the_run():
    assert "topq" in refusal(PERF, "allreduce", "--compressor", "fp16,topq")
