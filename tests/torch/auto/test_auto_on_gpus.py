"""What TERSUM_AUTO does with the memory and the links of GPUs.

From the first step on, its buffers, residuals and shares together take at most 5 % of a GPU.
"""

import functools
import importlib.util
import json
import math
import re
import runpy

import pytest
from launching import launch
from places import PROGRAMS
from rank_processes import preload
from tersum.torch._attach.estimates.memory import _OF_GPU

pytestmark = pytest.mark.long(on="gpus")

LEAN, RESIDUALS, SLOW, MIB = "preset:lean", "preset:small", "20mbit", 1 << 20
LEFT_ALONE = "alone and uncompressed, because"


@pytest.fixture
def train(tmp_path, device, request):
    if device != "simgpu":
        pytest.skip("it changes the size and the links of the simulated GPU")
    if any("zero" in test.name for test in request.session.items):  # each rank would take seconds
        preload("deepspeed.runtime.zero.stage3", "deepspeed.runtime.zero.muon.muon_optimizer")
        preload("deepspeed.module_inject.auto_ep_layer")

    def on_gpus(kind, *words, mib=24576, nvlink=1, prelude="", **more):
        if kind.startswith("zero") and not importlib.util.find_spec("deepspeed"):
            pytest.skip("needs DeepSpeed")
        environment = {"SIMGPU_MIB": str(mib), "SIMGPU_NVLINK": str(nvlink), "SIMGPU_DEVICES": "2"}
        program = tmp_path / "program.py"
        program.write_text(
            f"{prelude}\nimport runpy\nrunpy.run_path({str(PROGRAMS / 'varying.py')!r})"
        )
        words = program, tmp_path, kind, "--device", device, *words
        return launch(*words, device=device, environment=environment, **more)

    return on_gpus


def chosen_in(output):
    """The values of the three variables, for the one model that is announced."""
    (variables,) = re.findall("to repeat this run: (.*)", output)
    return [one.partition("=")[2] for one in variables.split()]


def mib_for(output, words="would need"):
    """The size of the smallest GPU that has room for what the output says would be needed."""
    needed = float(re.search(rf"{words} (\S+) MB", output)[1]) + 0.05  # it is rounded
    return math.ceil(1e6 * needed / _OF_GPU / MIB)


@pytest.mark.ci(on="gpus")
def test_on_one_host_the_trial_decides(train):
    """The simulated kernels of a compressor are far slower than the copies of simnccl."""
    output = train("ddp", "--steps", 1, hosts="aa", auto=LEAN, nvlink=0).output
    assert LEFT_ALONE in output and re.search(r"Tersum took \d{3,} % of simnccl's time", output)


@pytest.mark.ci(on="gpus", only=["fsdp2"])
@pytest.mark.parametrize("kind", ["fsdp1", "fsdp2"])
def test_a_small_share_is_on_the_gpu_from_the_start_unless_the_user_pins_it(train, kind):
    job = functools.partial(train, kind, "--steps", 2, hosts="ab", auto=LEAN, emulate=SLOW)
    on_gpu, pinned = job(), job(torch_weights="delta")
    assert chosen_in(on_gpu.output) == [LEAN, "delta:share=gpu", "none"]
    assert chosen_in(pinned.output) == [LEAN, "delta", "none"]
    assert "kept your TERSUM_TORCH_WEIGHTS" in pinned.output and "share=gpu" not in pinned.output
    assert on_gpu.hashes == pinned.hashes


def advised_in(output, pattern):
    """The variables that a line of this pattern names, as launch() takes them."""
    pairs = (word.split("=", 1) for word in re.search(pattern, output)[1].split())
    return {name.removeprefix("TERSUM_").lower(): value for name, value in pairs}


OVERRIDE = r"to spare, add (.*)"


def test_a_job_without_room_says_what_overrules_that_and_a_larger_share_stays_pinned(train):
    job = functools.partial(train, "fsdp2", "--steps", 1, hosts="aabb", auto=LEAN, emulate=SLOW)
    output = job(mib=128).output
    assert LEFT_ALONE in output and "takes over" not in output and "at most 5 %" in output
    assert chosen_in(job(mib=128, **advised_in(output, OVERRIDE)).output) == [LEAN, "delta", "none"]
    mib = mib_for(output, "if each GPU has")
    output = job(mib=mib).output
    assert chosen_in(output) == [LEAN, "delta", "none"]
    followed = job(mib=mib, **advised_in(output, r"(\S+=delta:share=gpu) would avoid PCIe"))
    assert chosen_in(followed.output) == [LEAN, "delta:share=gpu", "none"]


@pytest.mark.parametrize("kind", ["fsdp1", "fsdp2", "zero2", "zero3"])
def test_weights_are_taken_over_alone_if_only_they_fit(train, kind):
    mib = 190 if kind == "fsdp2" else 110  # Its gradients need more room than those of the others.
    job = functools.partial(train, kind, "--steps", 2, hosts="ab", emulate=SLOW, mib=mib)
    result = job(auto=LEAN)
    assert "takes over only the weights" in result.output and LEFT_ALONE not in result.output
    assert "gradients: uncompressed, through simnccl" in result.output
    assert result.hashes == job(plain=True).hashes
    if kind == "fsdp2":
        followed = job(auto=LEAN, **advised_in(result.output, OVERRIDE))
        assert chosen_in(followed.output) == [LEAN, "delta", "none"]


def test_a_zero3_engine_without_an_optimizer_gets_delta_in_its_second_pass(train):
    zero = {"stage3_max_reuse_distance": 0, "stage3_param_persistence_threshold": 0}
    words = "--frozen", "--score", 4, "--zero", json.dumps(zero)
    job = functools.partial(train, "zero3", *words, hosts="ab", emulate=SLOW)
    result = job(auto=LEAN)
    assert re.search("takes over the weights of .* with delta", result.output)
    assert result.first["losses"] == job(plain=True).first["losses"]
    assert float(re.search(r" sent .*\((\S+) %\)", result.output)[1]) < 40  # one of three


def test_a_host_keeps_room_for_the_offloaded_optimizer_of_zero3(train):
    """Adam will need 12 bytes for each parameter, and delta needs 2."""
    net = runpy.run_path(str(PROGRAMS / "small_gpt.py"))["SmallGpt"](128)
    size = 2 * sum(one.numel() for one in net.parameters())
    offload = json.dumps({"offload_optimizer": {"device": "cpu"}})
    job = functools.partial(train, "zero3", "--steps", 1, hosts="ab", auto=LEAN, emulate=SLOW)
    prelude = "from tersum.torch._attach.driver import survey\n"
    prelude += f"survey.get = lambda *arguments: max(0, {3 * size // 2} - arguments[-1] // 2)"
    assert chosen_in(job(prelude=prelude).output)[1].startswith("delta")
    output = job("--zero", offload, prelude=prelude).output
    assert chosen_in(output)[1] == "none" and "of memory per host, but only" in output


BUSY = """if True:
    import torch, small_gpt
    from tersum.torch import _trial
    _trial.STALL_SECONDS, batch = {seconds}, small_gpt.batch

    def late_batch(number):
        small_gpt.batch, values = batch, batch(number).to("simgpu")
        # A first launch waits for all streams, in a vote as in the program's own collective.
        torch.distributed.all_gather([values.clone(), values.clone()], values)
        if not started and torch.distributed.get_rank() == 1:
            torch.simgpu.synchronize()
            torch.simgpu.empty_cache()
            with {stream}:
                started.append(torch.simgpu.sleep(5000))
        return values

    small_gpt.batch, started = late_batch, []
"""


@pytest.mark.parametrize(
    ("stream", "seconds", "words"),
    [
        ("torch.simgpu.current_stream()", 3, "takes over"),
        ("torch.Stream('simgpu')", 3, "takes over"),
        ("torch.Stream('simgpu')", 1, "on rank 1, another stream of the program has kept the GPU"),
    ],
    ids=["current_stream", "side_stream", "side_stream_for_long"],
)
def test_the_trial_waits_for_the_programs_own_work(train, stream, seconds, words):
    """One rank has 5 s of work queued, which is more than the trial's patience."""
    prelude = BUSY.format(stream=stream, seconds=seconds)
    job = functools.partial(train, "fsdp2", "--steps", 1, hosts="ab", auto=LEAN, emulate=SLOW)
    assert words in job(prelude=prelude).output


def test_memory_in_pytorchs_cache_counts_as_free(train):
    prelude = """if True:
        import torch
        from tersum.torch._attach.estimates import memory
        room = memory.gpu_room

        def with_full_cache(device):
            size = torch.accelerator.get_memory_info()[0] - (1 << 20)
            torch.empty(size, dtype=torch.uint8, device=device)
            return room(device)

        memory.gpu_room = with_full_cache
    """
    job = functools.partial(train, "fsdp2", "--steps", 2, hosts="ab", auto=LEAN, emulate=SLOW)
    assert chosen_in(job(prelude=prelude, mib=400).output)[0] == LEAN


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
    output, mib = job("--steps", 1, auto=LEAN, mib=64).output, 0
    while "would need" in output:
        mib = mib_for(output)
        output = job("--steps", 1, auto=LEAN, mib=mib).output
    ballast = int(0.95 * mib * MIB) - max(job("--steps", 2, plain=True, mib=mib).first["used"])
    result = job("--steps", 11, "--ballast", ballast, auto=LEAN, mib=mib)
    chosen = [value.partition(":share")[0] for value in chosen_in(result.output)]
    assert chosen == ([LEAN, "delta", accumulation] if accumulation else [LEAN])
    used = result.first["used"]
    assert max(used[:9]) < 0.15 * mib * MIB and used[9] > 0.95 * mib * MIB


@pytest.mark.ci(on="gpus", only=["ddp"])
@pytest.mark.parametrize("kind", ["ddp", "fsdp2", "fsdp1", "zero1"])
def test_ranks_may_have_different_numbers_of_micro_batches(train, kind):
    job = functools.partial(train, kind, "--uneven", hosts="aabb", emulate=SLOW)
    plain, ours = job(plain=True), job(auto=LEAN)
    assert chosen_in(ours.output)[0] == LEAN and ours.hashes != plain.hashes
    assert ours.first["losses"] == pytest.approx(plain.first["losses"], rel=0.02)
    assert ours.first["losses"][-1] < 0.9 * ours.first["losses"][0]
    assert len(set(ours.hashes)) == len(set(plain.hashes))
