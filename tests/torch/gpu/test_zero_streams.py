"""DeepSpeed's ZeRO gives the same bits if its hooks run on several streams, of which one lags."""

import importlib.util
import traceback

import engines
import pytest
from branches import SIZE, STEPS, compare_streams
from gpu_support import TWO_HOSTS, join_beside_nccl

pytestmark = [
    pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed"),
    pytest.mark.long,
]

FEEDBACK, OVERLAP = "qint:bits=8+ef", {"overlap_comm": True}
NARROW, TWO_PASSES = {"communication_data_type": "bf16"}, {"gradient_accumulation_steps": 2}
# The stage, the compressor, the weights' spec, ZeRO's options, and DeepSpeed's other ones.
CASES = {
    "1 overlapped": (1, "none", "", OVERLAP, NARROW),
    "2": (2, "none", "", {}, {}),
    "2 overlapped": (2, FEEDBACK, "delta", OVERLAP, {"gradient_clipping": 0.01}),
    "2 narrow": (2, "none", "", {}, {**NARROW, **TWO_PASSES}),
    "2 offloaded": (2, FEEDBACK, "", {**engines.OFFLOAD, **OVERLAP}, {}),
    "3": (3, "none", "", {"overlap_comm": False}, TWO_PASSES),
    "3 overlapped": (3, FEEDBACK, "delta", OVERLAP, {"gradient_clipping": 0.01}),
    "3 offloaded": (3, "none", "", engines.OFFLOAD, NARROW),
}


def with_zero(rank, model, case):
    stage, spec, weights, zero, config = case
    zero = {"reduce_bucket_size": 2 * SIZE, **zero}
    engine = engines.engine_of(model, stage, spec, zero, weights=weights, **config)
    for step in range(STEPS + (STEPS % config.get("gradient_accumulation_steps", 1))):
        engine.backward(engine(rank.rank, step))
        engines.take_step(engine)
    return engines.weights(engine)


def compare_each(rank, names):
    join_beside_nccl(rank)
    failures = {}
    for name in names:
        try:
            compare_streams(rank, with_zero, CASES[name])
        except AssertionError:
            failures[name] = traceback.format_exc()
    return failures


@pytest.fixture(scope="module")
def failures(request, job, device):
    """One job runs the cases that have been selected, because importing DeepSpeed is slow."""
    tests = [one for one in request.session.items if one.module is request.module]
    names = [one.callspec.params["name"] for one in tests]
    environment = {"TERSUM_COMPRESS_MIN_BYTES": "1024", "TERSUM_BUCKET_BYTES": "4K"}
    environment |= engines.ENVIRONMENT if device == "simgpu" else {}
    ranks = job(
        compare_each, names, hosts=TWO_HOSTS, backend=None, environment=environment, timeout=600
    )
    return {name: text for failures in ranks for name, text in failures.items()}


@pytest.mark.ci(only=["2", "3?overlapped"])
@pytest.mark.parametrize("name", CASES)
def test_zero(failures, name):
    assert name not in failures, failures[name]
