"""The trial that precedes a takeover: what it finds, what it takes, and what it leaves behind."""

import functools
import itertools
import json
import random
import re
import subprocess
import threading
import time
import types
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from launching import launch
from places import PROGRAMS
from rank_processes import run_ranks
from tersum import _library
from tersum._exchange.sizes import Load, sizes_of
from tersum._paths import program
from tersum.torch import _groups, _trial
from tersum.torch._budget import Budget
from tersum.torch._gradients.exchange import Exchange
from tersum.torch._votes import Objection, Voters
from tersum.torch._weights.delta import Deltas

LEAN, LEFT = "preset:lean", "alone and uncompressed, because"
SHARDED = _trial.Shape(torch.bfloat16, 10**9, (LEAN,), True, False, weight_bytes=10**9)


def lose_a_ranks_gradient(submit, exchange, indices, gradients):
    if dist.get_rank() == 1 and exchange._backend.size() > 1:
        for gradient in gradients:
            gradient.zero_()
    return submit(exchange, indices, gradients)


def scale_compressed_sums(submit, exchange, indices, gradients):
    if exchange._choice.compressor == LEAN and exchange._backend.size() > 1:
        for gradient in gradients:
            gradient.mul_(0.7)
    return submit(exchange, indices, gradients)


def flip_a_bit_of_a_weight(gather, deltas, key, output, own):
    work = gather(deltas, key, output, own)
    if dist.get_rank() == 3 and deltas.count > 1:
        work.wait()
        weights = output.cpu()
        weights.view(torch.int16)[5] ^= 1
        output.copy_(weights)
    return work


def never_return(gather, *arguments):
    if dist.get_rank() == 2:
        threading.Event().wait()
    return gather(*arguments)


def occupy_the_gpu(gather, *arguments):
    if dist.get_rank() == 2:
        torch.simgpu.sleep(20_000)
    return gather(*arguments)


def fail_on_one_rank(submit, *arguments):
    if dist.get_rank() == 2:
        raise RuntimeError("the driver has refused")
    return submit(*arguments)


FAULTS = {
    "sum": (Exchange, "submit", lose_a_ranks_gradient, r"average with none is \d+\.\d% off"),
    "scale": (Exchange, "submit", scale_compressed_sums, rf"average with {LEAN} is 3\d\.\d% off"),
    "weight": (Deltas, "all_gather", flip_a_bit_of_a_weight, "rank 3, .* gathered wrong weights"),
    "hang": (Deltas, "all_gather", never_return, "the trial has stalled"),
    "error": (Exchange, "submit", fail_on_one_rank, "the driver has refused"),
}


def plant(fault):
    owner, name, wrong, _ = FAULTS.get(fault, (Deltas, "all_gather", occupy_the_gpu, ""))
    right = getattr(owner, name)
    setattr(owner, name, lambda *arguments: wrong(right, *arguments))
    _trial.STALL_SECONDS = 60 if fault in ("sum", "scale", "weight") else 6


@functools.cache
def sharded_job(folder, device, fault):
    """Without a fault it is the plain job."""
    path = folder / f"{fault}.py"
    lines = [f"import runpy, test_trial\ntest_trial.plant({fault!r})" if fault else "import runpy"]
    lines.append(f"runpy.run_path({json.dumps(str(PROGRAMS / 'varying.py'))})")
    path.write_text("\n".join(lines))
    start = {"auto": LEAN, "emulate": "20mbit"} if fault else {"plain": True}
    words = "fsdp2", "--steps", 2, "--device", device
    environment = {"SIMGPU_DEVICES": "2"}
    return launch(
        path, folder, *words, hosts="aabb", device=device, environment=environment, **start
    )


@pytest.mark.long(on="gpus", only=["weight", "error"])
@pytest.mark.ci(on="gpus", only=["sum"])
@pytest.mark.everyday(only=["scale"])
@pytest.mark.long(but=["scale"])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_leaves_the_job_alone_with_the_plain_bits(tmp_path_factory, device, fault):
    if device == "cuda":
        pytest.skip("NCCL needs a GPU for each rank")
    job = functools.partial(sharded_job, tmp_path_factory.getbasetemp(), device)
    result = job(fault)
    assert re.search(f"{LEFT} .*{FAULTS[fault][-1]}.* Please report that", result.output)
    assert result.hashes == job(None).hashes


@pytest.mark.long(on="gpus")
def test_a_fault_that_leaves_a_gpu_stuck_is_an_error_and_no_hang(tmp_path, device):
    if device != "simgpu":
        pytest.skip("it needs the simulated GPU")
    with pytest.raises(AssertionError, match="left the GPU of rank 2 stuck. Start the job again"):
        sharded_job(tmp_path, device, "stuck")


def try_out(shape, device):
    world = dist.group.WORLD
    return _trial.run(Voters([world]), world, shape, device)


def borrowed(rank, shape):
    """Returns the bytes of a GPU that the trial has taken at most, and those that it has kept."""
    if rank.device.type != "cpu":
        dist.all_reduce(torch.ones(1, device=rank.device))
        before = torch.simgpu.ledger()
    states = torch.get_rng_state(), random.getstate()
    result = try_out(shape, rank.device)
    assert torch.equal(states[0], torch.get_rng_state()) and states[1] == random.getstate()
    assert result.errors["none"] < 0.005 and 0.05 < result.errors[LEAN] < 0.2
    assert result.bits[LEAN] == pytest.approx(4.3, abs=0.2) or rank.device.type != "cpu"
    if rank.device.type == "cpu":
        return 0, 0
    torch.simgpu.empty_cache()
    after = torch.simgpu.ledger()
    return after.device_peak - before.device, after.device - before.device


@pytest.mark.long(on="gpus")
@pytest.mark.ci(on="gpus", only=["ab-shape1"])
@pytest.mark.long(but=["ab-shape1"])
@pytest.mark.parametrize(
    ("hosts", "shape"),
    [
        ("aabb", SHARDED._replace(deltas=("delta", "delta:share=gpu"))),
        ("ab", SHARDED._replace(deltas=("delta", "delta:share=gpu"))),
        ("aa", _trial.Shape(torch.float32, 10**9, (LEAN,))),
    ],
)
def test_it_borrows_what_it_may_and_leaves_the_generators_alone(device, hosts, shape):
    if device == "cuda":
        pytest.skip("it needs the ledger of the simulated GPU")
    backend = "gloo" if device == "cpu" else "simnccl"
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0"}
    options = {"hosts": hosts, "device": device, "backend": backend, "environment": environment}
    counts = tuple(map(hosts.count, sorted(set(hosts))))
    load = Load(counts, 2 << 20, 4 << 20, LEAN, 10**9 // shape.dtype.itemsize, 10**9)
    load = load._replace(has_owners=shape.is_scattered, weight_bytes=10**9)
    lean, dense = sizes_of(load), sizes_of(load._replace(compressor="none"))
    library = max(dense.exchange_bytes, lean.exchange_bytes + lean.delta_bytes)  # It tries both.
    shape = shape._replace(
        most_bytes=16 << 20, budget=Budget(slice_bytes=2 << 20, credit_bytes=4 << 20)
    )
    for most, kept in run_ranks(borrowed, shape, **options):
        print(f"borrowed {most} bytes, and kept {kept}")
        assert most <= shape.most_bytes + library
        assert kept <= 1e6


def held_after_tersums_side(rank):
    """Returns the bytes of a GPU that the trial still holds when it has closed its connections."""
    dist.all_reduce(torch.ones(1, device=rank.device))
    before, close, held = torch.simgpu.ledger().device, _groups.Temporary.__exit__, []

    def close_and_look(*arguments):
        if rank.rank % 2:
            time.sleep(0.3)  # Its neighbour's buffers must not outlast the wait for it.
        close(*arguments)
        torch.simgpu.empty_cache()
        held.append(torch.simgpu.ledger().device - before)

    with mock.patch.object(_groups.Temporary, "__exit__", close_and_look):
        try_out(SHARDED._replace(gradient_bytes=1 << 20, deltas=()), rank.device)
    return held


@pytest.mark.ci(on="gpus")
def test_it_borrows_for_one_side_at_a_time(device):
    if device != "simgpu":
        pytest.skip("it needs the ledger of the simulated GPU")
    options = {"hosts": "aabb", "backend": "simnccl", "environment": {"SIMGPU_DEVICES": "2"}}
    for (held,) in run_ranks(held_after_tersums_side, device=device, **options):
        assert held <= 1e6


def test_delta_is_timed_as_a_fine_tuning_would_use_it():
    """With half of the weights changed, delta would look slower than it is."""
    side = types.SimpleNamespace(shape=SHARDED)
    before, after = (_trial.TersumSide.weights(side, steps) for steps in (0, 1))
    assert 0.1 < (before != after).float().mean() < 0.25


def seconds_of_a_slow_compressor(rank):
    with mock.patch.object(_trial.common, "seconds_per_byte", lambda *_: 1.0):
        return try_out(_trial.Shape(torch.bfloat16, 1 << 20, (LEAN,)), rank.device).seconds[LEAN]


def test_a_compressor_that_is_slower_than_the_link_sets_the_time():
    assert run_ranks(seconds_of_a_slow_compressor, hosts="ab", backend="gloo") == [1.0] * 2


def agreed_times(rank):
    own = _trial.Result({"none": 1 + rank.rank, LEAN: 4 - rank.rank}, {}, {}, {}, 1, "Gloo", (), 0)
    return _trial._agreed(Voters([dist.group.WORLD]), own, SHARDED).seconds


def test_the_slowest_rank_sets_each_time():
    assert run_ranks(agreed_times, backend="gloo") == [{"none": 2, LEAN: 4}] * 2


def fails_over_rdma(rank, has_rdma, failures):
    """Only the last rank uses RDMA, and only the first fails. Returns the outcome and the runs."""
    run, runs = _trial.TersumSide.run, []

    def failing(side):
        runs.append(side)
        if rank.rank == 0 and len(runs) <= failures:
            raise RuntimeError("the port has dropped a message")
        run(side)

    _trial.TersumSide.run, _library.has_used_rdma = failing, lambda: has_rdma and rank.rank == 1
    try:
        result = try_out(_trial.Shape(torch.float32, 1 << 16, (LEAN,)), rank.device)
    except Objection as objection:
        return "dropped a message" in str(objection) and "left alone", len(runs)
    return LEAN in result.seconds and "tried", len(runs)


@pytest.mark.long(but=["True-1-*"])
@pytest.mark.parametrize(
    ("has_rdma", "failures", "outcome", "runs"),
    [(True, 1, "tried", 2), (True, 2, "left alone", 2), (False, 1, "left alone", 1)],
)
def test_all_ranks_repeat_a_trial_that_has_failed_over_rdma(
    capfd, has_rdma, failures, outcome, runs
):
    found = run_ranks(fails_over_rdma, has_rdma, failures, hosts="ab", backend="gloo")
    assert found == [(outcome, runs)] * 2
    assert capfd.readouterr().err.count("repeats its trial over TCP, because RDMA") == has_rdma


def objections(rank, specs):
    found = {}
    for spec, is_scattered in itertools.product(specs, [False, True]):
        shape = _trial.Shape(torch.bfloat16, 1, (spec,), is_scattered, most_bytes=1 << 16)
        try:
            try_out(shape, rank.device)
        except Objection as objection:
            found[spec, is_scattered] = str(objection)
    return found


@pytest.mark.long
def test_every_compressor_passes_it(device):
    info = subprocess.run([program("tersum-info"), "--json"], capture_output=True, check=True)
    methods = json.loads(info.stdout)["compressors"][1:]
    specs = [one["name"] + "+ef" * one["needs"].startswith("+ef") for one in methods]
    specs += ["preset:small", "preset:tune", "lean:bits=1", "randomk:scale=unbiased"]
    backend = "gloo" if device == "cpu" else "simnccl"
    options = {"hosts": "aab", "device": device, "backend": backend, "timeout": 900}
    assert run_ranks(objections, specs, **options)[0] == {}
