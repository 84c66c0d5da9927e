"""With only TERSUM_AUTO, a Llama fine-tunes on 2 x 2 GPUs, evaluates, saves and resumes."""

import functools
import importlib.util

import pytest
from launching import SHARED, launch, reported_bytes
from rank_processes import preload

preload("transformers.models.llama.modeling_llama", "deepspeed.runtime.zero.stage3")
preload("deepspeed.runtime.zero.muon.muon_optimizer", "deepspeed.module_inject.auto_ep_layer")

ENVIRONMENT = {"SIMGPU_DEVICES": "2", "SIMGPU_MIB": "24576", "SIMGPU_LAG_US": "0"}
CHOSEN = "run: TERSUM_COMPRESSOR=preset:lean TERSUM_TORCH_WEIGHTS=delta:share=gpu"


@pytest.mark.parametrize(("kind", "accumulation"), [("fsdp2", "none"), ("zero3", "local")])
def test_it_sends_a_fifth_of_a_ring_and_resumes_bitwise(tmp_path, device, kind, accumulation):
    if not all(map(importlib.util.find_spec, ("transformers", "deepspeed"))):
        pytest.skip("needs Transformers and DeepSpeed")
    words = SHARED / "fine_tuning.py", tmp_path, kind, "--device", device
    options = {"hosts": "aabb", "device": device, "environment": ENVIRONMENT}
    job = functools.partial(launch, *words, **options, auto="preset:lean", emulate="20mbit")
    whole, resumed = job(), job("--resume")
    for result in whole, resumed:
        assert f"{CHOSEN} TERSUM_TORCH_ACCUMULATION={accumulation}" in result.output
    first, middle, last = whole.first["losses"]
    assert first > middle > last
    assert resumed.hashes == whole.hashes and resumed.first["losses"] == [middle, last]
    # In each pass a ring gathers the bf16 weights at least once, and scatters their gradients.
    # One of a host's two ranks sends three quarters of these to the other host.
    ring = whole.first["passes"] * 2 * 3 / 4 * 2 * whole.first["size"]
    assert 0 < 2 * reported_bytes(whole.output) <= ring / 5
