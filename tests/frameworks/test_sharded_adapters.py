"""FSDP and DeepSpeed inside the Trainer and Accelerate, whole and with LoRA, with "delta"."""

import functools
import json
from pathlib import Path

import pytest
from launching import launch, step_bytes

PROGRAMS = Path(__file__).parent / "programs"
SHARDED = "fsdp2", "fsdp1", "zero2", "zero3"


def runner(tmp_path, framework, *words):
    program = PROGRAMS / f"with_{framework}.py"
    return functools.partial(launch, program, tmp_path, "--steps", 6, *words, on_hosts=True)


@pytest.mark.long
@pytest.mark.parametrize("trained", ["whole", "lora"])
@pytest.mark.parametrize("shard", SHARDED)
@pytest.mark.parametrize("framework", ["trainer", "accelerate"])
def test_an_unchanged_program_keeps_its_bits_and_resumes(tmp_path, framework, shard, trained):
    run = runner(tmp_path, framework, "--shard", shard, *["--lora"] * (trained == "lora"))
    plain = run(plain=True)
    lossless = "bf16" if shard.startswith("zero") else "none"
    run = functools.partial(run, compressor=lossless, torch_weights="delta")
    delta = run("--save")
    assert delta.hashes == plain.hashes
    sent, dense = step_bytes(delta.output)
    assert sent < 0.95 * dense
    if shard in ("fsdp2", "zero3"):
        assert run("--resume").hashes == plain.hashes


@pytest.mark.long
@pytest.mark.parametrize("framework", ["trainer", "accelerate"])
def test_an_adapter_resumes_zero3_with_its_residuals(tmp_path, framework):
    adapter = json.dumps({"compressor": "preset:small", "weights": "delta"})
    run = runner(tmp_path, framework, "--shard", "zero3", "--adapter", adapter)
    assert run("--save", plain=True).hashes == run("--resume", plain=True).hashes
    assert list(tmp_path.rglob("tersum_residuals_rank_1.pt"))


@pytest.mark.long
def test_the_variable_leaves_ddp_alone(tmp_path):
    run = functools.partial(runner(tmp_path, "accelerate"), compressor="preset:lean")
    assert run(torch_weights="delta").hashes == run().hashes
