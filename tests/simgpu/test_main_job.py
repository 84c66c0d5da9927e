"""With only TERSUM_AUTO, a Llama fine-tunes on 2 x 2 GPUs, evaluates, saves and resumes."""

import functools
import importlib.util

import pytest
from launching import launch, step_bytes
from places import PROGRAMS
from rank_processes import preload

preload("transformers.models.llama.modeling_llama", "deepspeed.runtime.zero.stage3")
preload("deepspeed.runtime.zero.muon.muon_optimizer", "deepspeed.module_inject.auto_ep_layer")

ENVIRONMENT = {"SIMGPU_DEVICES": "2", "SIMGPU_MIB": "24576", "SIMGPU_LAG_US": "0"}
LEAN = "run: TERSUM_COMPRESSOR=preset:lean"
SHARDED = f"{LEAN} TERSUM_TORCH_WEIGHTS=delta:share=gpu TERSUM_TORCH_ACCUMULATION="
CHOSEN = {"ddp": LEAN, "fsdp2": f"{SHARDED}none", "zero2": f"{SHARDED}local"}
CHOSEN["zero3"] = CHOSEN["zero2"]
# The kernel launches that Tersum may add to a rank's step of four micro-batches. The limits are
# about 1.5 times the measured counts, which `pytest -rP` prints.
MAX_ADDED_LAUNCHES = {"ddp": 120, "fsdp2": 750, "zero2": 870, "zero3": 870}


def require_resume(kind, whole, resumed, noise=0.05):
    """FSDP2 exchanges each micro-batch, so Adam's count does not give the step number.

    Its resumed run therefore rounds with other random numbers. These may change the last loss by
    the fraction `noise` of the last step's gain.
    """
    _, middle, last = whole.first["losses"]
    if kind == "fsdp2":
        assert "several gradient exchanges" in resumed.output
        assert resumed.first["losses"] == [middle, pytest.approx(last, abs=noise * (middle - last))]
    else:
        assert resumed.hashes == whole.hashes and resumed.first["losses"] == [middle, last]


@pytest.mark.long(only=["zero2", "zero3 --leaf"])
@pytest.mark.parametrize("layout", ["ddp", "fsdp2", "zero2", "zero3", "zero3 --leaf"])
def test_it_learns_with_few_bytes_and_launches_and_resumes(tmp_path, device, layout):
    if not all(map(importlib.util.find_spec, ("transformers", "deepspeed"))):
        pytest.skip("needs Transformers and DeepSpeed")
    kind = layout.split()[0]
    words = PROGRAMS / "fine_tuning.py", tmp_path, *layout.split(), "--device", device
    options = {"hosts": "aabb", "device": device, "environment": ENVIRONMENT}
    plain = launch(*words, plain=True, **options).first
    job = functools.partial(launch, *words, **options, auto="preset:lean", emulate="20mbit")
    whole, resumed = job(), job("--resume")
    for result in whole, resumed:
        assert CHOSEN[kind] in result.output
    ours = whole.first
    first, middle, last = ours["losses"]
    assert first == plain["losses"][0] and first > middle > last
    assert last == pytest.approx(plain["losses"][-1], abs=0.2 * (first - last))
    require_resume(kind, whole, resumed)
    # One of a host's two ranks sends three quarters of each of a ring's two halves to the other
    # host. DDP reduces its fp32 gradients once in a step. In each pass, a sharded model gathers its
    # bf16 weights at least once, and scatters their gradients.
    element_bytes = 4 * ours["steps"] if kind == "ddp" else 2 * ours["passes"]
    ring = 2 * 3 / 4 * element_bytes * ours["size"]
    sent = ours["steps"] * step_bytes(whole.output)[0]
    print(f"{sent / ring:.3f} of a ring's bytes")
    print(f"{ours['launches']} launches in a step, and {plain['launches']} without Tersum")
    assert 0 < sent <= ring / 5
    assert plain["launches"] > 0
    assert ours["launches"] - plain["launches"] <= MAX_ADDED_LAUNCHES[kind]


@pytest.mark.long
def test_lora_under_zero3_sends_few_bytes_and_learns_as_the_plain_job_does(tmp_path, device):
    if not all(map(importlib.util.find_spec, ("transformers", "deepspeed", "peft"))):
        pytest.skip("needs Transformers, DeepSpeed and PEFT")
    words = PROGRAMS / "fine_tuning.py", tmp_path, "zero3", "--device", device, "--lora"
    words += "--micro-batches", 2, "--rate", 3e-3
    options = {"hosts": "aabb", "device": device, "environment": ENVIRONMENT, "timeout": 900}
    plain = launch(*words, plain=True, **options).first
    ours = launch(*words, **options, auto="preset:lean", emulate="20mbit")
    assert "weight all-gather: delta-encoded" in ours.output
    first, middle, last = ours.first["losses"]
    assert first == plain["losses"][0] and first > middle > last
    assert last == pytest.approx(plain["losses"][-1], abs=0.2 * (first - last))
    # A ring sends 3/4 of the bf16 weights in each of a step's two passes.
    size = ours.first["size"]
    assert 0 < step_bytes(ours.output)[0] <= 2 * 3 / 4 * 2 * size / 5


@pytest.mark.long
@pytest.mark.parametrize(("kind", "mib"), [("fsdp2", 840), ("zero3", 1672)])
def test_so_it_does_on_small_cards_that_it_fills(tmp_path, device, kind, mib):
    """ZeRO 3 has its default bucket of 1 GB. The job scores three batches before it trains."""
    if not all(map(importlib.util.find_spec, ("transformers", "deepspeed"))):
        pytest.skip("needs Transformers and DeepSpeed")
    card = mib << 20
    vocabulary = int(0.051 * card) // (2 * 128)  # The embedding has 128 columns of bf16.
    words = PROGRAMS / "fine_tuning.py", tmp_path, kind, "--device", device, "--words", vocabulary
    words += "--bucket", 0, "--micro-batches", 2, "--rate", 2e-5
    environment = {**ENVIRONMENT, "SIMGPU_MIB": str(mib)}
    options = {"hosts": "aabb", "device": device, "environment": environment, "timeout": 1500}
    plain = launch(*words, plain=True, **options).first
    words += "--ballast", int(0.9 * card) - plain["peak"]
    job = functools.partial(launch, *words, **options, auto="preset:lean", emulate="1gbit")
    whole, resumed = job("--score", 2), job("--resume")
    for result in whole, resumed:
        assert "TERSUM_COMPRESSOR=preset:lean TERSUM_TORCH_WEIGHTS=delta " in result.output
    assert whole.first["peak"] < 0.91 * card
    first, middle, last = whole.first["losses"]
    assert first == plain["losses"][0] and first > middle > last
    assert last == pytest.approx(plain["losses"][-1], abs=0.2 * (first - last))
    # The loss is that of four tokens, so the seed alone changes a step's gain by up to 15 %.
    require_resume(kind, whole, resumed, noise=0.3)
    # FSDP2's scoring is a takeover of its own.
    size, takeovers = whole.first["size"], whole.output.count("tersum: takes over")
    assert takeovers == (2 if kind == "fsdp2" else 1)
    ring = whole.first["passes"] * 2 * 3 / 4 * 2 * size
    assert 0 < whole.first["steps"] * step_bytes(whole.output)[0] <= ring / 5
