"""TRL's trainers and QLoRA run unchanged under the launcher, on two hosts."""

import functools
from pathlib import Path

import pytest
from launching import launch

PROGRAM = Path(__file__).with_name("with_trl.py")
LEAN = {"compressor": "preset:lean", "torch_weights": "delta"}


def runner(folder, *words):
    return functools.partial(launch, PROGRAM, folder, *words, on_hosts=True)


def step_bytes(result):
    """Of the cheapest step after the first, which sends all weights."""
    return min(result.first["bytes"][1:])


def assert_learns_alike(found, plain, steps=4):
    for key, tolerance in ("losses", 0.02), ("norms", 0.2):
        right = pytest.approx(plain.first[key][:steps], rel=tolerance, abs=1e-3)
        assert found.first[key][:steps] == right


@pytest.mark.parametrize("method", ["sft", "dpo", "grpo", "qlora"])
def test_a_trainer_keeps_its_bits_without_loss_and_sends_little_with_lean(tmp_path, method):
    run = runner(tmp_path, method, "fsdp2")
    plain, lean = run(plain=True), run(**LEAN, log="info")
    assert run(compressor="none", torch_weights="delta").hashes == plain.hashes
    assert lean.hashes != plain.hashes
    assert_learns_alike(lean, plain, steps=1 if method == "grpo" else 4)  # it samples its data
    assert step_bytes(lean) < step_bytes(plain) / 5
    assert ("for 2 models" in lean.output) == (method in ("dpo", "grpo"))
    assert " not counted: " not in lean.output


@pytest.mark.parametrize("shard", ["fsdp2", "zero3"])
def test_the_reference_model_of_dpo_adds_under_two_percent(tmp_path, shard):
    result = runner(tmp_path, "dpo", shard)(**LEAN)
    whole, reference = (sum(result.first[key][1:]) for key in ("bytes", "reference_bytes"))
    print(f"a step sends {whole // 3} bytes, {reference // 3} of them for the reference model")
    assert 0 < reference < 0.02 * (whole - reference)


def test_quantised_weights_leave_the_codes_of_qlora_alone(tmp_path):
    run = runner(tmp_path, "qlora", "fsdp2")
    assert_learns_alike(run(compressor="preset:lean", torch_weights="qint:bits=8"), run(plain=True))
