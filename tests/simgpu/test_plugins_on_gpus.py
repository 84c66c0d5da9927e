"""A plug-in's compressor gives GPU tensors the results that it gives CPU tensors."""

import pytest
from compatibility.compatibility_support import BUILD, run
from perf.perf_programs import measure

pytestmark = pytest.mark.long

PLUGIN = BUILD / "tests/perf/libthreshold.so"


@pytest.fixture(scope="module", autouse=True)
def programs():
    """CI does not need them for the simulated GPU, so they are built only here."""
    run("cmake", "--build", BUILD, "--target", "tersum-perf", "threshold")


@pytest.mark.parametrize("link", ["", "10gbit"])
@pytest.mark.parametrize(
    ("call", "warnings"),
    [
        ("allreduce --compressor above:tau=2+ef", 1),
        ("reducescatter --compressor above:tau=2+ef", 1),
        ("allgather --compressor above:tau=2", 0),
    ],
)
def test_it_runs_on_the_cpu_and_an_exchange_says_so(tmp_path, call, warnings, link):
    words = f"{call} --load {PLUGIN} -b 256K -e 256K --device"
    _, on_cpu = measure(tmp_path, f"{words} host", TERSUM_EMULATE=link)
    output, on_gpu = measure(tmp_path, f"{words} cuda", TERSUM_EMULATE=link)
    assert on_gpu["memory"] == "cuda" and output.count("has no GPU kernels") == warnings
    (expected,), (result,) = on_cpu["results"], on_gpu["results"]
    assert result["wrong"] == 0 and result["ratio"] > 1
    for figure in "ratio", "relative_l2_error", "max_abs_error":
        assert result[figure] == expected[figure]
