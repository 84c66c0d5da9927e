"""TERSUM_AUTO under DeepSpeed and the trainers."""

import functools
from pathlib import Path

import pytest
from engines import ENVIRONMENT
from launching import launch
from places import PROGRAMS

pytestmark = pytest.mark.long(on="gpus")

LEAN, SLOW = "preset:lean", "100mbit"
ACCUMULATING = Path(__file__).parents[1] / "programs/accumulating.py"


@pytest.mark.long(but=["zero3-3-local"])
@pytest.mark.parametrize(
    ("kind", "passes", "accumulation"),
    [("zero2", 3, "local"), ("zero3", 3, "local"), ("zero3", 1, "none")],
)
def test_zero_gets_delta_and_accumulates_locally(tmp_path, device, kind, passes, accumulation):
    words = PROGRAMS / "plain.py", tmp_path, kind, "--accumulate", passes, "--device", device
    job = functools.partial(launch, *words, hosts="ab", device=device, environment=ENVIRONMENT)
    result = job(auto=LEAN, emulate=SLOW)
    place = "" if device == "cpu" else ":share=gpu"  # Small shares lie there from the start.
    sums = accumulation if accumulation == "none" else accumulation + place
    assert f"WEIGHTS=delta{place} TERSUM_TORCH_ACCUMULATION={sums}\n" in result.output
    # Only TERSUM_AUTO lets ZeRO 3 run its first step without local accumulation.
    start = {"auto": LEAN} if (kind, accumulation) == ("zero3", "local") else {}
    by_hand = job(compressor=LEAN, torch_weights="delta", torch_accumulation=accumulation, **start)
    assert result.hashes == by_hand.hashes


@pytest.mark.long
@pytest.mark.parametrize(
    ("way", "accumulation"),
    [
        ("fsdp2", "none"),  # The Trainer defers the exchange by itself.
        ("fsdp2 --sync-each-batch", "none"),
        ("zero2", "local"),
        ("lightning", "none"),
    ],
)
def test_only_zeros_micro_batches_stay_in_their_hosts(tmp_path, device, way, accumulation):
    if device != "cpu":
        pytest.skip("the trainers do not know the simulated GPU")
    job = functools.partial(launch, ACCUMULATING, tmp_path, *way.split(), on_hosts=True)
    result = job(auto=LEAN, emulate=SLOW)
    assert f"WEIGHTS=delta TERSUM_TORCH_ACCUMULATION={accumulation}\n" in result.output
    is_advised = "ACCUMULATION=local would send gradients once" in result.output
    assert is_advised == (way in ("fsdp2 --sync-each-batch", "lightning"))
    by_hand = job(compressor=LEAN, torch_weights="delta", torch_accumulation=accumulation)
    assert result.first["weights"] == by_hand.first["weights"]
