"""What TERSUM_AUTO does with the memory and the links of GPUs.

From the first step on, its buffers, residuals and shares together take at most 5 % of a GPU.
"""

import functools
import importlib.util
import math
import re

import pytest
from launching import SHARED, launch
from rank_processes import preload
from tersum.torch._launcher.memory import _OF_GPU

LEAN, RESIDUALS, SLOW, MIB = "preset:lean", "preset:small", "20mbit", 1 << 20
LEFT_ALONE = "alone and uncompressed, because"


@pytest.fixture
def train(tmp_path, device, request):
    if device != "simgpu":
        pytest.skip("it changes the size and the links of the simulated GPU")
    if any("zero" in test.name for test in request.session.items):  # each rank would take seconds
        preload("deepspeed.runtime.zero.stage3", "deepspeed.runtime.zero.muon.muon_optimizer")
        preload("deepspeed.module_inject.auto_ep_layer")

    def on_gpus(kind, *words, mib=24576, nvlink=1, **more):
        if kind.startswith("zero") and not importlib.util.find_spec("deepspeed"):
            pytest.skip("needs DeepSpeed")
        environment = {"SIMGPU_MIB": str(mib), "SIMGPU_NVLINK": str(nvlink), "SIMGPU_DEVICES": "2"}
        words = SHARED / "varying.py", tmp_path, kind, "--device", device, *words
        return launch(*words, device=device, environment=environment, **more)

    return on_gpus


def chosen_in(output):
    """The values of the three variables, for the one model that is announced."""
    (variables,) = re.findall("to repeat this run: (.*)", output)
    return [one.partition("=")[2] for one in variables.split()]


def mib_for(output):
    """The size of the smallest GPU that has room for what the output says would be needed."""
    needed = float(re.search(r"would need (\S+) MB", output)[1]) + 0.05  # it is rounded
    return math.ceil(1e6 * needed / _OF_GPU / MIB)


def test_on_one_host_the_trial_decides(train):
    """The simulated kernels of a compressor are far slower than the copies of simnccl."""
    output = train("ddp", "--steps", 1, auto=LEAN, nvlink=0).output
    assert LEFT_ALONE in output and re.search(r"Tersum took \d{3,} % of simnccl's time", output)


@pytest.mark.parametrize("kind", ["fsdp1", "fsdp2"])
def test_a_small_share_is_on_the_gpu_from_the_start_unless_the_user_pins_it(train, kind):
    job = functools.partial(train, kind, "--steps", 2, hosts="ab", auto=LEAN, emulate=SLOW)
    on_gpu, pinned = job(), job(torch_weights="delta")
    assert chosen_in(on_gpu.output) == [LEAN, "delta:share=gpu", "none"]
    assert chosen_in(pinned.output) == [LEAN, "delta", "none"]
    assert "kept your TERSUM_TORCH_WEIGHTS" in pinned.output and "share=gpu" not in pinned.output
    assert on_gpu.hashes == pinned.hashes


def test_choices_that_do_not_fit_are_dropped_and_a_larger_share_stays_pinned(train):
    """Each GPU is just large enough for what the one before it lacked."""
    job = functools.partial(train, "fsdp2", "--steps", 1, hosts="aabb", auto=LEAN, emulate=SLOW)
    output = job(mib=1024).output
    assert LEFT_ALONE in output and "takes over" not in output and "at most 5 %" in output
    output = job(mib=mib_for(output)).output
    assert chosen_in(output) == [LEAN, "none", "none"]
    output = job(mib=mib_for(output)).output
    assert chosen_in(output) == [LEAN, "delta", "none"]
    assert "TERSUM_TORCH_WEIGHTS=delta:share=gpu would spare each step" in output


def test_residuals_count_but_what_the_user_sets_is_kept(train):
    job = functools.partial(train, "ddp", "--steps", 1, hosts="ab", emulate=SLOW, mib=288)
    assert chosen_in(job(auto=LEAN).output) == [LEAN]
    assert LEFT_ALONE in job(auto=RESIDUALS).output
    output = job(auto=LEAN, compressor=RESIDUALS).output
    assert chosen_in(output) == [RESIDUALS] and "kept your TERSUM_COMPRESSOR" in output


@pytest.mark.parametrize(
    ("kind", "hosts", "accumulation"),
    [
        ("ddp", "ab", None),
        ("ddp", "aabb", None),
        ("fsdp1", "ab", "none"),
        ("fsdp2", "aabb", "none"),
        ("zero1", "ab", "none"),
        ("zero2", "ab", "local"),
        ("zero3", "aabb", "local"),
    ],
)
def test_a_job_whose_tenth_step_fills_its_gpus_to_95_percent_still_runs(
    train, kind, hosts, accumulation
):
    """Its GPUs are the smallest on which it gets all that pays, so no room is left by chance."""
    job = functools.partial(train, kind, "--accumulate", 2, hosts=hosts, emulate=SLOW)
    output, mib = job("--steps", 1, auto=LEAN, mib=128).output, 0
    while "would need" in output:
        mib = mib_for(output)
        output = job("--steps", 1, auto=LEAN, mib=mib).output
    ballast = int(0.95 * mib * MIB) - max(job("--steps", 2, plain=True, mib=mib).first["used"])
    result = job("--steps", 11, "--ballast", ballast, auto=LEAN, mib=mib)
    chosen = [value.partition(":share")[0] for value in chosen_in(result.output)]
    assert chosen == ([LEAN, "delta", accumulation] if accumulation else [LEAN])
    used = result.first["used"]
    assert max(used[:9]) < 0.15 * mib * MIB and used[9] > 0.95 * mib * MIB


@pytest.mark.parametrize("kind", ["ddp", "fsdp2", "fsdp1", "zero1"])
def test_ranks_may_have_different_numbers_of_micro_batches(train, kind):
    job = functools.partial(train, kind, "--uneven", hosts="aabb", emulate=SLOW)
    plain, ours = job(plain=True), job(auto=LEAN)
    assert chosen_in(ours.output)[0] == LEAN and ours.hashes != plain.hashes
    assert ours.first["losses"] == pytest.approx(plain.first["losses"], rel=0.02)
    assert ours.first["losses"][-1] < 0.9 * ours.first["losses"][0]
    assert len(set(ours.hashes)) == len(set(plain.hashes))
