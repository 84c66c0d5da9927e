"""tersum-perf and tersum-nccl-tests measure tensors in GPU memory."""

import pytest
from compatibility.compatibility_support import BUILD, run
from perf.perf_programs import NCCL_TESTS, measure, refusal, rows_of

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", autouse=True)
def programs():
    """CI does not need them for the simulated GPU, so they are built only here."""
    run("cmake", "--build", BUILD, "--target", "tersum-perf", "tersum-nccl-tests")


@pytest.mark.parametrize("link", ["", "10gbit"])
@pytest.mark.parametrize(
    "call",
    [
        "allreduce --compressor powersgd+ef",
        "allreduce --compressor topk+ef",
        "reducescatter --compressor preset:lean",
        "allgather --compressor qint:bits=8",
    ],
)
def test_a_gpu_sends_what_a_cpu_sends(tmp_path, call, link):
    results = [
        measure(tmp_path, f"{call} -b 256K -e 256K --device {device}", TERSUM_EMULATE=link)[1]
        for device in ("host", "cuda")
    ]
    on_cpu, on_gpu = (document["results"][0] for document in results)
    assert results[1]["memory"] == "cuda" and on_gpu["wrong"] == 0
    assert on_gpu["ratio"] == pytest.approx(on_cpu["ratio"], rel=0.05)
    assert on_gpu["relative_l2_error"] == pytest.approx(on_cpu["relative_l2_error"], rel=0.01)


@pytest.mark.parametrize("spec", ["delta", "delta:share=gpu"])
def test_delta_is_exact_and_small(tmp_path, spec):
    _, document = measure(tmp_path, f"allgather -b 1M -e 1M --device cuda --compressor {spec}")
    (result,) = document["results"]
    assert result["wrong"] == 0 and result["max_abs_error"] == 0 and result["ratio"] > 5


@pytest.mark.parametrize("flags", ["-d all -o all", "-G 2", "-z 1"])
def test_command_lines_of_nccl_tests_take_the_gpus(flags):
    words = f"all_reduce_perf -b 1K -e 1K -n 2 -g 2 {flags}".split()
    output = run(NCCL_TESTS, *words).stdout
    assert "# transport peer-memory," in output and "# tensors in the memory of" in output
    assert {row[8] for row in rows_of(output)} == {"0"}


@pytest.mark.parametrize(("flags", "link"), [("-d uint64 -o max", ""), ("-G 2", "10gbit")])
def test_what_gpus_cannot_do_is_refused_by_its_flag(flags, link):
    words = f"all_reduce_perf -b 1K -e 1K -g 2 {flags}".split()
    assert f": {flags[:2]} " in refusal(NCCL_TESTS, *words, TERSUM_EMULATE=link)
