"""Whole jobs get the right verdict and advice, and show their steps in every tool."""

import contextlib
import importlib
import json
import multiprocessing.util
import os
import re
import subprocess
import time
from pathlib import Path

import pytest
import torch
from launching import step_bytes
from ports import free_port
from unchanged import LEAN, Net, batch, run, wrapped

pytestmark = pytest.mark.long

KINDS = "ddp", "fsdp2", "zero3", "horovod"
PAUSE = 1.5  # It outweighs the load of a machine that runs other tests too.
STEPS = 5


def slow_link(_):
    os.environ["TERSUM_EMULATE"] = "2mbit"


def set_up(kind, micro_batches, sends_once):
    """Returns the model and its optimizer."""
    if kind == "zero3":
        engines = importlib.import_module("engines")
        engine = engines.engine_of(Net(), 3, gradient_accumulation_steps=micro_batches)
        return engine, None
    model = Net() if kind == "horovod" else wrapped(kind)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    if kind == "horovod":
        hvd = importlib.import_module("horovod.torch")
        hvd.init()
        passes = micro_batches if sends_once else 1
        optimizer = hvd.DistributedOptimizer(optimizer, backward_passes_per_step=passes)
    return model, optimizer


def trains(rank, kind, slow="", micro_batches=1, sends_once=False):
    model, optimizer = set_up(kind, micro_batches, sends_once)
    if slow == "model":
        model.register_forward_hook(lambda *_: time.sleep(PAUSE))
    for step in range(STEPS):
        for index in range(micro_batches):
            time.sleep(PAUSE * rank * (slow == "loader"))
            defers = sends_once and index < micro_batches - 1
            if kind == "fsdp2":
                model.set_requires_gradient_sync(not defers)
            with model.no_sync() if defers and kind == "ddp" else contextlib.nullcontext():
                loss = model(batch(step))
                (model.backward(loss), model.step()) if kind == "zero3" else loss.backward()
            if kind == "horovod" and not sends_once and index < micro_batches - 1:
                optimizer.synchronize()
        if optimizer is not None:
            optimizer.step()
            optimizer.zero_grad()
    if kind == "horovod":
        importlib.import_module("horovod.torch").shutdown()
    multiprocessing.util._run_finalizers(100)


def job(kind, *arguments, before=None, **variables):
    variables = {f"TERSUM_{name.upper()}": value for name, value in variables.items()}
    variables.setdefault("TERSUM_COMPRESSOR", LEAN)
    if kind == "horovod":
        variables["TERSUM_EMULATE"] = "100mbit"
    auto = None if kind == "horovod" else LEAN
    return run(trains, kind, *arguments, auto=auto, before=before, environment=variables).said


@pytest.mark.ci(only=["fsdp2-loader*"])
@pytest.mark.parametrize(
    ("slow", "verdict"),
    [("link", "network-bound."), ("model", "compute-bound."), ("loader", "straggler. Rank 1 ")],
)
@pytest.mark.parametrize("kind", KINDS)
def test_the_summary_names_the_bottleneck(kind, slow, verdict):
    said = job(kind, slow, before=slow_link if slow == "link" else None)
    assert f"tersum: {STEPS} steps with {LEAN}, " in said and f"tersum:   {verdict}" in said


ADVICE = {
    "ddp": "no_sync() for all but the last",
    "fsdp2": "TERSUM_TORCH_ACCUMULATION=local with set_requires_gradient_sync(False)",
    "zero3": "TERSUM_TORCH_ACCUMULATION=local",
    "horovod": "backward_passes_per_step=3",
}


@pytest.mark.ci(only=["horovod"])
@pytest.mark.parametrize("kind", KINDS)
def test_following_the_advice_on_micro_batches_gives_the_announced_bytes(kind):
    said = job(kind, "", 3, before=slow_link, torch_accumulation="none")
    assert f"network-bound. All 3 micro-batches are sent; {ADVICE[kind]}" in said
    announced = 1e3 * float(re.search(r"are sent; .* would send (\S+) kB", said)[1])
    followed = job(kind, "", 3, True, torch_accumulation="local")
    assert step_bytes(followed)[0] == pytest.approx(announced, rel=0.1)
    assert "steps of 3 micro-batches" in followed and "are sent" not in followed


def profiles_horovod(rank):
    model, optimizer = set_up("horovod", 1, False)
    spans = []
    for step, late_rank in enumerate((0, 1, 0)):
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            time.sleep(0.5 * (rank == late_rank))
            model(batch(step)).backward()
            optimizer.step()
            optimizer.zero_grad()
        names = (event.name for event in profile.events())
        spans.append(sorted(name for name in names if "gradient_exchange" in name))
    assert spans[0] and spans[0] == spans[1] == spans[2], spans
    importlib.import_module("horovod.torch").shutdown()


def test_the_profiler_has_horovods_exchanges_whichever_rank_is_late():
    run(profiles_horovod, auto=None, environment={"TERSUM_COMPRESSOR": LEAN})


def asks_for_the_status(rank):
    model, optimizer = set_up("ddp", 1, False)

    def collate(steps):
        time.sleep(PAUSE * rank)
        return batch(steps[0])

    for inputs in torch.utils.data.DataLoader(range(STEPS + 1), collate_fn=collate):
        # The Trainer counts tokens like this. Rank 0 waits here, and not in a call of Tersum.
        torch.distributed.all_reduce(torch.ones(1))
        model(inputs).backward()
        optimizer.step()
    if rank == 0:
        tool = Path(os.environ["BUILD_UNDER_TEST"], "src/tools/tersum-status")
        (status,) = json.loads(subprocess.check_output([tool, "--json"]))["jobs"]
        assert (status["slow_now"], status["slowest_rank"]["rank"]) == ("rank", 1), status
    torch.distributed.barrier()


def test_a_straggler_is_named_if_it_delays_the_frameworks_own_collective():
    variables = {"TERSUM_COMPRESSOR": LEAN, "TERSUM_STATUS_PORT": str(free_port())}
    assert "straggler. Rank 1 " in run(asks_for_the_status, auto=LEAN, environment=variables).said


def compiles_its_optimizer(_):
    model, optimizer = set_up("ddp", 1, False)
    update = torch.compile(optimizer.step, backend="eager")
    for step in range(4):
        model(batch(step)).backward()
        update()
    model(batch(0))
    multiprocessing.util._run_finalizers(100)
    counters = torch._dynamo.utils.counters
    return sum(counters["graph_break"].values()), counters["stats"]["unique_graphs"]


def test_a_compiled_optimizer_is_counted_and_gets_no_graph_break():
    ours = run(compiles_its_optimizer, auto=LEAN)
    assert "tersum: 4 steps" in ours.said and ours.results == run(compiles_its_optimizer).results
