"""A load keeps the residuals in either order, and postpones no signal while it waits."""

import os
import signal
import threading

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from lettered_loops import WRAPPERS
from patched import added_patches
from small_models import Side, Sums, flat
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

TOPK = "topk:ratio=0.05+ef"


def build(side, kind):
    model = WRAPPERS[kind](side, Sums())
    return model, torch.optim.SGD(model.parameters(), 1.0)


def train(side, model, optimizer, steps):
    for step in steps:
        model(*side.random(step, 8192).chunk(2)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return flat(model.parameters())


def state_of(model, optimizer, uses_helpers):
    parts = (model.state_dict(), optimizer.state_dict())
    return dict(zip("mo", get_state_dict(model, optimizer) if uses_helpers else parts))


def load(model, optimizer, folder, uses_helpers):
    dcp.load(state := state_of(model, optimizer, uses_helpers), checkpoint_id=folder)
    if uses_helpers:
        set_state_dict(model, optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
    else:
        model.load_state_dict(state["m"])
        optimizer.load_state_dict(state["o"])


def resumes(rank, kind, uses_helpers, folder):
    side = Side(rank)
    model, optimizer = build(side, kind)
    reducer = tt.compress(model, TOPK)
    train(side, model, optimizer, range(3))
    dcp.save(state_of(model, optimizer, uses_helpers), checkpoint_id=folder)
    expected = train(side, model, optimizer, range(3, 6))
    reducer.close()

    load(*(parts := build(side, kind)), folder, uses_helpers)
    reducer = tt.compress(parts[0], TOPK)
    assert torch.equal(train(side, *parts, range(3, 6)), expected)
    reducer.close()

    # The residuals belong to the loaded weights, so a step without them discards them.
    load(*(parts := build(side, kind)), folder, uses_helpers)
    train(side, *parts, [3])
    assert not added_patches() and "tersum" not in parts[1].param_groups[0]


@pytest.mark.parametrize(("kind", "uses_helpers"), [("ddp", False), ("fsdp2", True)])
def test_a_folder_that_is_loaded_before_compress_keeps_its_residuals(
    job, tmp_path, kind, uses_helpers
):
    job(resumes, kind, uses_helpers, tmp_path, backend="gloo")


def waits_for_a_late_rank(rank, spec):
    """Rank 1 begins its load only after the signal's handler has run on rank 0."""
    side, store = Side(rank), dist.group.WORLD.get_group_store()
    model, optimizer = build(side, "ddp")
    reducer = tt.compress(model, spec)
    train(side, model, optimizer, [0])
    state = reducer.state_dict()
    signal.signal(signal.SIGUSR1, lambda *_: store.set("handled", "1"))
    if rank.rank == 0:
        threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGUSR1)).start()
    else:
        store.wait(["handled"])
    reducer.load_state_dict(state)


@pytest.mark.parametrize("spec", ["preset:lean", TOPK])
def test_a_signal_is_handled_while_a_load_waits_for_another_rank(job, spec):
    job(waits_for_a_late_rank, spec, backend="gloo", timeout=60)
