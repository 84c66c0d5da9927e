"""What programs do around sync() and DeMo must not change the training."""

import contextlib
import copy
import gc
import os
import subprocess
import sys

import pytest
import tersum.torch as tt
import torch
from sync_support import Pair, assert_all_close, flat, loss_of, mlp, sgd, train
from tersum import _patches
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

ALL_SIZES = {"TERSUM_COMPRESS_MIN_BYTES": "1"}
STREAMING = "streaming-diloco:steps=4,fragments=2,delay=1"


@pytest.fixture
def run(job, device):
    """Gloo takes no tensors of the simulated GPU."""
    backend = "gloo" if device == "cpu" else "tersum"
    return lambda *arguments, **options: job(
        *arguments, backend=backend, environment=ALL_SIZES, group_timeout=60, **options
    )


def start(model, method):
    """The optimizer, and what has state_dict() and close()."""
    if method == "DeMo":
        optimizer = tt.DeMo(model, 0.01)
        return optimizer, optimizer
    optimizer = sgd(model, momentum=0.5)
    return optimizer, tt.sync(model, optimizer, method)


def plainly(rank, method, steps=12):
    model = mlp(rank.device)
    return train(model, start(model, method)[0], rank.rank, range(steps))


# ---- other weights for an evaluation ----


def put(model, values):
    for name, parameter in model.named_parameters():
        parameter.data.copy_(values[name])


def swapping(rank, method):
    load, expected = nn.Module.load_state_dict, plainly(rank, method)
    for swap_in, swap_out in (put, put), (load, load), (put, load), (load, put):
        for who in (0, 1), (0,):
            model = mlp(rank.device)
            optimizer, rounds = start(model, method)
            for step in range(12):
                train(model, optimizer, rank.rank, [step])
                if step % 3 == 0 and rank.rank in who:
                    kept = {name: p.detach().clone() for name, p in model.named_parameters()}
                    swap_in(model, mlp(seed=3).state_dict())
                    rounds.state_dict()
                    swap_out(model, kept)
            assert torch.equal(flat(model), expected), (swap_in, swap_out, who)


@pytest.mark.parametrize("method", ["diloco:steps=4", STREAMING, "bsp|sign+ef", "DeMo"])
def test_weights_that_are_swapped_in_and_out_change_nothing(run, method):
    run(swapping, method)


def swapping_before_average(rank):
    results = []
    for swaps in False, True:
        model = mlp(rank.device)
        optimizer, rounds = start(model, "diloco:steps=4")
        train(model, optimizer, rank.rank, range(6))
        if swaps:
            kept = copy.deepcopy(model.state_dict())
            model.load_state_dict(mlp(seed=3).state_dict())
            model.load_state_dict(kept)
        rounds.average()
        results.append(train(model, optimizer, rank.rank, range(6, 12)))
    assert torch.equal(*results)


def test_average_after_a_swap_is_no_load(run):
    run(swapping_before_average)


# ---- frozen layers ----


def freezing(rank, method, at):
    def go_on(model, optimizer, steps):
        for step in steps:
            model[0].requires_grad_(not at <= step < 24)
            train(model, optimizer, rank.rank, [step])
            if step in (at, 17, 25) and step + 1 not in saved:
                states = [one.state_dict() for one in (model, optimizer, rounds)]
                saved[step + 1] = copy.deepcopy(states)
        return flat(model[0]), flat(model[2:])

    model, saved = mlp(rank.device), {}
    optimizer, rounds = start(model, method)
    at_freeze, _ = go_on(model, optimizer, range(at))
    settled, rest = go_on(model, optimizer, range(at, 16))
    later, rest_later = go_on(model, optimizer, range(16, 24))
    assert torch.equal(later, settled) and not torch.equal(rest_later, rest)
    if at % 4 == 0 and method.startswith("diloco"):  # the ranks were together
        assert torch.equal(later, at_freeze)
    thawed, rest = go_on(model, optimizer, range(24, 32))
    assert not torch.equal(thawed, settled)

    for step, states in saved.items():  # just frozen, at rest, and unfrozen
        resumed = mlp(rank.device, seed=1)
        parts = resumed, *start(resumed, method)
        for part, state in zip(parts, states):
            part.load_state_dict(state)
        assert all(map(torch.equal, go_on(resumed, parts[1], range(step, 32)), (thawed, rest)))
    return settled


@pytest.mark.parametrize(
    ("method", "at"),
    [
        ("diloco:steps=4", 8),
        ("diloco:steps=4|qint:bits=4+ef", 6),
        (STREAMING, 6),
        ("sparseloco:steps=4,delay=1", 6),
        ("local:steps=4,delay=2", 6),
        ("easgd:steps=2", 5),
        ("sgp:delay=1", 6),
        ("choco", 6),
        ("bsp|sign+ef", 6),
        ("DeMo", 6),
    ],
)
def test_a_frozen_layer_comes_together_and_stops(run, method, at):
    assert torch.equal(*run(freezing, method, at))


def frozen_for_a_while(rank, frozen):
    model = mlp(rank.device)
    optimizer = sgd(model)
    rounds = tt.sync(model, optimizer, "diloco:steps=4")
    for step in range(24):
        model[0].requires_grad_(step not in frozen)
        train(model, optimizer, rank.rank, [step])
    return flat(model), rounds.statistics()


@pytest.mark.parametrize("frozen", [range(6, 14), range(14)])
def test_an_unfrozen_layer_starts_without_outer_momentum(run, frozen):
    pair = Pair(mlp())
    for step in range(24):
        for model in pair.models:
            model[0].requires_grad_(step not in frozen)
        if step == 8:  # it has come together for the last time
            pair.velocity.update({"0.weight": 0, "0.bias": 0})
        pair.local_steps([step])
        if step % 4 == 3:
            pair.average(diloco=True)
    results = run(frozen_for_a_while, frozen)
    assert_all_close([weights for weights, _ in results], flat(pair.models[0]))
    counters = results[0][1]
    assert (counters["steps"], counters["meetings"]) == (24, 6)


def frozen_in_turn(rank, method):
    """All of one optimizer, then all of both. The last rank ends early."""
    model = mlp(rank.device)
    optimizers = [sgd(model[0]), sgd(model[2:])]
    rounds = tt.sync(model, optimizers, method)
    scale = torch.ones((), device=rank.device, requires_grad=True)
    for step in range(38 if rank.rank == 2 else 44):
        model[0].requires_grad_(not 5 <= step < 30)
        model[2:].requires_grad_(not 14 <= step < 26)
        model.zero_grad()
        (loss_of(model, rank.rank, step) * scale).backward()
        for optimizer in optimizers:
            optimizer.step()
        if step == 21:
            at_rest = flat(model)
        assert not 21 < step < 26 or torch.equal(flat(model), at_rest)
    rounds.average()
    assert (flat(model) != at_rest).all() and rounds.statistics()["steps"] == 44
    return torch.cat([at_rest, flat(model)])


@pytest.mark.parametrize("method", ["diloco:steps=4", STREAMING, "dpsgd"])
def test_whole_optimizers_may_be_frozen_and_unfrozen(run, method):
    first, *others = run(frozen_in_turn, method, ranks=3)
    assert all(torch.equal(first, other) for other in others)


def frozen_on_one_rank(rank):
    model = mlp(rank.device)
    optimizer = sgd(model)
    tt.sync(model, optimizer, "diloco:steps=4")
    model[0].requires_grad_(rank.rank == 0)
    return train(model, optimizer, rank.rank, range(12))


def test_a_layer_that_only_one_rank_freezes_stays_in_the_rounds(run):
    pair = Pair(mlp())
    pair.models[1][0].requires_grad_(False)
    assert_all_close(run(frozen_on_one_rank), pair.rounds(0, 12, diloco=True))


# ---- a compiled step ----


def compiled(rank, method):
    def trained(eager_steps, is_scaled):
        torch.compiler.reset()
        model = mlp(rank.device)
        optimizer, rounds = start(model, method)
        scaler = torch.amp.GradScaler(rank.device.type, 256, enabled=is_scaled)
        fast = torch.compile(lambda: scaler.step(optimizer), backend="eager")
        for step in range(6):
            optimizer.zero_grad()
            factor = torch.inf if is_scaled and (rank.rank, step) == (1, 3) else 1
            scaler.scale(loss_of(model, rank.rank, step) * factor).backward()
            scaler.step(optimizer) if step < eager_steps else fast()
            scaler.update()
        return flat(model), rounds.statistics()["steps"]

    for eager_steps, is_scaled in (0, False), (1, False), (0, True):
        torch.testing.assert_close(trained(eager_steps, is_scaled), trained(6, is_scaled))


@pytest.mark.parametrize("method", ["diloco:steps=2", "bsp", "DeMo"])
def test_a_compiled_step_trains_as_an_eager_one(run, method):
    run(compiled, method)


class Failing(torch.optim.SGD):
    def step(self, closure=None):
        if closure is not None:
            closure()
        return super().step()


def with_failed_steps(rank):
    results = []
    sgd(mlp())  # PyTorch now runs hooks in SGD.step(), too
    for kind in torch.optim.SGD, Failing:
        model = mlp(rank.device)
        optimizer = kind(model.parameters(), lr=0.1)
        tt.sync(model, optimizer, "local:steps=4")
        for step in range(8):
            try:
                optimizer.step(lambda: 1 / 0)
            except ZeroDivisionError:
                if step % 2:  # while the traceback lives
                    train(model, optimizer, rank.rank, [step])
            if not step % 2:
                train(model, optimizer, rank.rank, [step])
        results.append(flat(model))
    return results


def test_a_step_that_has_failed_does_not_count(run):
    for results in zip(*run(with_failed_steps)):
        assert_all_close(results, Pair(mlp()).rounds(0, 8))


# ---- a range test of the learning rate ----


def range_test(rank, method):
    expected = plainly(rank, method)
    for has_new_optimizer in False, True:
        model = mlp(rank.device)
        optimizer, _ = start(model, method)
        first = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        for step in range(11):
            optimizer.param_groups[0]["lr"] = 0.01 * 2**step
            train(model, optimizer, rank.rank, [100 + step])
        model.load_state_dict(first[0])
        if not has_new_optimizer:
            optimizer.load_state_dict(first[1])
        else:
            optimizer = tt.DeMo(model, 0.01) if method == "DeMo" else sgd(model, momentum=0.5)
        assert torch.equal(train(model, optimizer, rank.rank, range(12)), expected)


@pytest.mark.parametrize(
    "method",
    [
        "diloco:steps=4|qint:bits=4+ef",
        STREAMING,
        "postlocal:steps=2,warmup=3",
        "bsp|sign+ef",
        "sgp:delay=1",
        "DeMo",
    ],
)
def test_a_range_test_leaves_no_trace(run, method):
    run(range_test, method)


def rolled_back(rank):
    """To other weights than the first ones."""
    results = []
    for steps in 0, 5:
        model = mlp(rank.device)
        optimizer = sgd(model)
        tt.sync(model, optimizer, "bsp|sign+ef")
        train(model, optimizer, rank.rank, range(100, 100 + steps))
        model.load_state_dict(mlp(seed=7).state_dict())
        results.append(train(model, optimizer, rank.rank, range(4)))
    assert torch.equal(*results)


def test_loaded_weights_get_no_residuals_of_the_old_ones(run):
    run(rolled_back)


def loaded_at_own_pace(rank):
    model = mlp(rank.device)
    optimizer, rounds = start(model, "adpsgd")
    first = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(model, optimizer, rank.rank, range(3))
    model.load_state_dict(first[0])
    optimizer.load_state_dict(first[1])
    optimizer.param_groups[0]["lr"] = 0
    assert torch.equal(train(model, optimizer, rank.rank, range(3)), flat(mlp()))
    model.load_state_dict(mlp(seed=7).state_dict())
    with pytest.raises(RuntimeError, match=r"call sync\(\) again"):
        train(model, optimizer, rank.rank, [0])
    assert torch.equal(flat(model), flat(mlp(seed=7)))
    rounds.average()
    assert rounds.statistics()["steps"] == 7


def test_ranks_at_their_own_pace_go_back_to_the_start_or_refuse(run):
    run(loaded_at_own_pace)


# ---- DDP around the model ----


def never(_, bucket):
    raise AssertionError("DDP has reduced a bucket")


def plain_pass(ddp, loss):
    loss().backward()


def as_nanogpt(ddp, loss):
    ddp.require_backward_grad_sync = True
    loss().backward()


def as_the_trainer(ddp, loss):
    with ddp.no_sync():
        (loss() / 2).backward()
    (loss() / 2).backward()


def as_accelerate(ddp, loss):
    """Its trigger_sync_in_backward(); Lightning's manual_backward() does the like."""
    with ddp.no_sync():
        result = loss()
    ddp.require_backward_grad_sync = ddp.require_forward_param_sync = True
    ddp.reducer.prepare_for_backward([])
    result.backward()


def in_ddp(rank, method):
    expected = plainly(rank, method, 8)
    for habit in plain_pass, as_nanogpt, as_the_trainer, as_accelerate:
        for wraps_first in True, False:
            model = mlp(rank.device)
            model.register_buffer("own", torch.zeros(1, device=rank.device))
            ddp = DistributedDataParallel(model) if wraps_first else None
            optimizer, _ = start(model, method)
            ddp = ddp or DistributedDataParallel(model)
            ddp.register_comm_hook(None, never)
            model.own += rank.rank
            for step in range(8):
                if rank.rank == 0:  # it runs the model alone
                    with torch.no_grad() if step % 2 else contextlib.nullcontext():
                        alone = loss_of(ddp, 9, step)
                    if alone.requires_grad:
                        alone.backward()
                optimizer.zero_grad()
                habit(ddp, lambda ddp=ddp, step=step: loss_of(ddp, rank.rank, step))
                optimizer.step()
            assert torch.equal(flat(model), expected), habit
            assert model.own.item() == rank.rank


@pytest.mark.parametrize("method", ["diloco:steps=4", "DeMo"])
def test_ddp_stays_off_whatever_sets_its_flags_and_one_rank_may_run_alone(run, method):
    run(in_ddp, method)


def on_with_ddp(rank, method):
    for wraps_anew in False, True:
        ddp = DistributedDataParallel(mlp(rank.device))
        optimizer, rounds = start(ddp.module, method)
        train(ddp, optimizer, rank.rank, range(3))
        if method != "DeMo":
            rounds.average()
        expected = Pair(copy.deepcopy(ddp.module).cpu()).steps_together(range(3, 8))
        if wraps_anew:
            ddp = DistributedDataParallel(ddp.module)
        ddp.require_backward_grad_sync = True
        assert_all_close([train(ddp, sgd(ddp), rank.rank, range(3, 8))], expected)


@pytest.mark.parametrize("method", ["diloco:steps=4", "DeMo"])
def test_a_program_may_go_on_with_ddp_and_another_optimizer(run, method):
    run(on_with_ddp, method)


# ---- a good guest ----


def folds(rank, method):
    def fold(closes):
        ddp = DistributedDataParallel(mlp(rank.device))
        optimizer, rounds = start(ddp, method)
        train(ddp, optimizer, rank.rank, range(4))
        if method != "DeMo":
            rounds.average()
        assert set(_patches.active()) > before
        if closes:
            rounds.close()
            assert set(_patches.active()) == before and rounds.statistics()["steps"] == 4
        return flat(ddp)

    def held():
        gc.collect()
        torch.distributed.barrier()
        assert set(_patches.active()) == before
        return [len(os.listdir(f"/proc/self/{kind}")) for kind in ("fd", "task")]

    tt.DeMo(mlp(rank.device)).close()  # what stays with the process group
    before = set(_patches.active())
    assert not any("GradScaler" in name or "DistributedDataParallel" in name for name in before)
    first, counts = fold(closes=False), held()
    for closes in True, False, True, False:
        assert torch.equal(fold(closes), first) or method in ("adpsgd", "asp")
        now = held()
    assert now[0] < counts[0] + 4 and now[1] < counts[1] + 4  # less than one for each fold


@pytest.mark.parametrize("method", ["diloco:steps=2", "adpsgd", "asp", "DeMo"])
def test_one_model_after_another_leaves_no_patch_file_or_thread(run, method):
    run(folds, method)


def closed(rank):
    model = mlp(rank.device)
    optimizer = tt.DeMo(model)
    train(model, optimizer, rank.rank, range(2))
    optimizer.close()
    with pytest.raises(RuntimeError, match="has been closed"):
        optimizer.step()
    tt.DeMo(model).load_state_dict(optimizer.state_dict())


def test_a_closed_demo_has_its_state_and_makes_no_step(run):
    run(closed)


def test_the_import_patches_nothing_and_needs_no_compiler():
    program = (
        "import sys, tersum.torch, tersum._patches\n"
        "assert not tersum._patches.active()\n"
        "assert not {'torch._dynamo', 'torch.utils.cpp_extension'} & set(sys.modules)\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
