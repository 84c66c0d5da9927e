"""The check of a wheel notices a wrong run. These tests start no job."""

import dataclasses

import numpy
import pytest
from comparison import BOUNDS, Stage, compare, takeover_faults

START, MOVEMENT, NOISE = numpy.random.default_rng(0).normal(size=(3, 10_000))
PLAIN = Stage("trained", START, START + MOVEMENT, losses=[7.0, 6.0], norms=[2.0], facts=[1024])


def verdict_on(way, **changes):
    """Returns the verdict on two replicas that both differ from the plain ones by `changes`."""
    ours = dataclasses.replace(PLAIN, **changes)
    return compare([(ours, ours)], [(PLAIN, PLAIN)], BOUNDS[way])


def test_the_noise_of_a_compressor_passes_only_with_one():
    noisy = PLAIN.end + 0.1 * NOISE
    assert not verdict_on("lossless").faults
    assert not verdict_on("lean", end=noisy).faults
    assert "weights off by 0.1" in verdict_on("lossless", end=noisy).faults[0]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"end": PLAIN.end + 0.3 * NOISE}, "weights off"),
        ({"end": PLAIN.end * numpy.nan}, "weights off"),
        ({"end": START + 0.9 * MOVEMENT}, "scale off"),
        ({"start": NOISE}, "began with other weights"),
        ({"losses": [7.0, 6.5]}, "loss off"),
        ({"norms": []}, "norm off"),
        ({"facts": [512]}, "[512] in place of [1024]"),
        ({"name": "another"}, "not recorded the stages"),
        ({"waits": {("_weights/ahead.py", "found.item()")}}, "a new wait"),
    ],
)
def test_a_wrong_run_fails_also_with_a_compressor(changes, words):
    assert words in verdict_on("lean", **changes).faults[0]


def test_replicas_must_stay_identical():
    other = dataclasses.replace(PLAIN, end=PLAIN.end + 1e-7)
    verdict = compare([(PLAIN, other)], [(PLAIN, PLAIN)], BOUNDS["lean"])
    assert verdict.faults == ["trained: the replicas differ"]


def test_each_model_must_be_taken_over_with_the_compressor():
    lean = "tersum: takes over Llama with\ntersum:     preset:lean on 2 hosts\n"
    assert not takeover_faults(2 * lean, 2, "preset:lean")
    for other in (
        "",
        "tersum: takes over Llama without a compressor on 2 hosts\n",
        "tersum: takes over only the weights of Llama on 2 hosts\n",
        lean + "tersum: leaves Llama alone and uncompressed, because it is captured\n",
    ):
        assert takeover_faults(lean + other, 2, "preset:lean")
