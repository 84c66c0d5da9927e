"""sign+ef takes SGD's momentum over, and loses nothing of a gradient whose elements are equal."""

import contextlib
import warnings

import pytest
import tersum.torch as tt
import torch
from small_models import Side, Sums, as_on_gloo, flat, mlp, sgd
from tersum import _momentum
from torch.distributed.optim import ZeroRedundancyOptimizer

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

HABITS = [
    "plain",
    "no_sync",
    "accumulation",
    "zero",
    "one cycle",
    "new optimizer",
    "clipping",
    "overflow",
    "unused",
    "resume",
    "adam beside",
]


def make_optimizers(side, model, habit):
    if habit == "zero":
        options = {"process_group": side.group, "lr": 0.01, "momentum": 0.9}
        return [ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, **options)]
    if habit == "adam beside":
        a, b = model.parameters()
        return [torch.optim.SGD([a], lr=0.01, momentum=0.9), torch.optim.Adam([b])]
    return [sgd(model, lr=0.01, momentum=0.9, weight_decay=0.1)]


def training(side, habit, overlapped):
    model = side.ddp(Sums(), find_unused_parameters=habit == "unused")
    optimizers = make_optimizers(side, model, habit)
    scaler = torch.amp.GradScaler(side.device.type, growth_interval=4, enabled=habit == "overflow")
    if side.is_ours:
        tt.compress(model, "sign+ef", optimizer=optimizers, scaler=scaler)
        assert ("velocities" in tt.state_dict(model)) == (habit != "adam beside")
        if overlapped:
            tt.overlap(optimizers[0], model)
    if habit == "one cycle":
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizers[0], 0.01, total_steps=20)
    passes = 3 if habit in ("no_sync", "accumulation") else 1
    for step in range(16):
        if step == 8 and habit == "new optimizer":
            optimizers = make_optimizers(side, model, habit)
        if step == 8 and habit == "resume" and side.is_ours:
            saved = tt.state_dict(model, all_ranks=True)
            model = side.ddp(model.module)
            tt.compress(model, "sign+ef", optimizer=optimizers)
            tt.load_state_dict(model, saved)
        model.zero_grad(set_to_none=habit != "no_sync")
        a = 1 + side.rank + step % 3
        b = None if habit == "unused" and step % 3 == 1 else 2.0 - step
        if habit == "overflow" and step == 6 and side.rank == 1:
            b = float("inf")
        for part in range(passes):
            is_local = habit == "no_sync" and part < passes - 1
            with model.no_sync() if is_local else contextlib.nullcontext():
                scaler.scale(model(a, b)).backward()
        if habit == "clipping":
            torch.nn.utils.clip_grad_norm_(model.parameters(), 300)
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
        if habit == "one cycle":
            schedule.step()
    if side.is_ours:
        assert ("velocities" in tt.state_dict(model)) != (habit in ("adam beside", "accumulation"))
    return flat(model.parameters())


def compare(rank, *arguments):
    as_on_gloo(rank, training, *arguments, tolerance=1e-4)


@pytest.mark.parametrize("overlapped", [False, True])
@pytest.mark.parametrize("habit", HABITS)
def test_steps_are_those_of_plain_ddp(job, habit, overlapped):
    job(compare, habit, overlapped)


def left_to_the_compressor(side):
    model = side.ddp(Sums())
    optimizer = sgd(model, momentum=0 if side.is_ours else 0.5)
    if side.is_ours:
        tt.compress(model, "sign+ef+momentum=0.5", optimizer=optimizer)
    for step in range(5):
        optimizer.zero_grad()
        model(1.0, float(step)).backward()
        optimizer.step()
    return flat(model.parameters())


def test_an_optimizer_without_momentum_gets_the_compressors(job):
    job(as_on_gloo, left_to_the_compressor)


def learning(rank):
    side, losses = Side(rank), []
    for knows_momentum in (False, True):
        model = side.ddp(mlp())
        optimizer = sgd(model, lr=0.05, momentum=0.9)
        tt.compress(model, "sign+ef", optimizer=optimizer if knows_momentum else None)
        with warnings.catch_warnings(record=True) as found:
            warnings.simplefilter("always")
            for step in range(40):
                optimizer.zero_grad()
                for part in range(3):
                    (side.loss(model, 3 * step + part) / 3).backward()
                optimizer.step()
        assert sum("no_sync()" in str(one.message) for one in found) == knows_momentum
        assert "velocities" not in tt.state_dict(model)
        losses.append(side.loss(model.module, 1000).item())
    assert losses[1] == pytest.approx(losses[0], rel=0.1)


def test_accumulation_without_no_sync_leaves_the_momentum_to_the_optimizer(job):
    job(learning)


def in_a_cycle(rank):
    def trained(schedule_first, follow):
        model = Side(rank).ddp(mlp())
        optimizer = sgd(model, momentum=0.5)
        if schedule_first:
            torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 10)
        tt.compress(model, "", {"*": "topk:ratio=0.01+ef"}, optimizer=optimizer, follow=follow)
        if not schedule_first:
            torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 10)
        for step in range(4):
            optimizer.zero_grad()
            model(torch.arange(48.0, device=rank.device).sin() + step).square().sum().backward()
            optimizer.step()
        return flat(model.parameters())

    assert torch.equal(trained(False, True), trained(True, True))
    assert not torch.equal(trained(False, False), trained(True, False))


def test_a_cycle_may_be_made_before_or_after_compress(job):
    job(in_a_cycle)


def test_a_job_that_resumes_in_a_cycle_takes_the_momentum_with_which_it_began():
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1, 0.9)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 10, max_momentum=0.95)
    optimizer.step()
    schedule.step()
    assert optimizer.param_groups[0]["momentum"] < 0.95
    assert _momentum.momentum_of(optimizer) == 0.95
    momenta = dict.fromkeys(optimizer.param_groups[0]["params"], 0.95)
    assert _momentum.momenta_to_undo(optimizer, momenta) == momenta
