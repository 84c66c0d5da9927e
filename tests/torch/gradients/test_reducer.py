"""What compress() returns, and what it follows of the program."""

import copy
import warnings

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from patched import added_patches
from rank_processes import collect_until
from small_models import Side, Sums, flat, mlp, pickled, sgd
from tersum import _patches
from tersum.torch._frameworks.ddp import average
from tersum.torch._frameworks.ddp import private as ddp_private
from tersum.torch._frameworks.fsdp2 import private as fsdp2_private
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel

pytestmark = pytest.mark.long(on="gpus")

SMALL, TINY = "preset:small", "topk:ratio=0.05+ef"


def wrapped(side, kind):
    net = mlp()
    if kind == "fsdp1":
        return FullyShardedDataParallel(net.to(side.device), device_id=side.device)
    return side.shard(net, net[0], net[2]) if kind == "fsdp2" else side.ddp(net)


def closed_midway(rank, kind):
    side, results = Side(rank), []
    for is_compressed in False, True:
        model = wrapped(side, kind)
        optimizer = sgd(model)
        for part in range(2):
            reducer = tt.compress(model, "none") if is_compressed else None
            if is_compressed and kind == "overlap":
                tt.overlap(optimizer, model)
            for step in range(6):
                if is_compressed and step == 3:
                    reducer.close()
                    counters = reducer.statistics()
                optimizer.zero_grad()
                side.loss(model, 6 * part + step).backward()
                optimizer.step()
        results.append(flat(model.parameters()))
    assert torch.equal(*results)
    assert counters["steps"] == 3
    assert counters == reducer.statistics() == tt.statistics(model)
    with pytest.raises(ValueError, match="closed"):
        reducer.state_dict()


@pytest.mark.long(but=["ddp"])
@pytest.mark.everyday
@pytest.mark.parametrize("kind", ["ddp", "overlap", "fsdp2", "fsdp1"])
def test_after_close_the_model_trains_as_without_it(job, device, kind):
    if (device, kind) == ("simgpu", "fsdp1"):
        pytest.skip("FullyShardedDataParallel does not know the simulated GPU")
    job(closed_midway, kind)


def train_clipped(side, model, optimizer, scaler, steps):
    for step in steps:
        optimizer.zero_grad()
        scaler.scale(side.loss(model, step) * (1e3 if step == 4 else 1)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.05)
        scaler.step(optimizer)
        scaler.update()


def resumed_through_dcp(rank, folder, kind):
    side, results = Side(rank), []
    for begin in 0, 4:
        model = wrapped(side, kind)
        optimizer, reducer = sgd(model), tt.compress(model, TINY)
        scaler = torch.amp.GradScaler(side.device.type, 4.0, growth_interval=2)
        state = {"model": model, "tersum": reducer}
        if begin:
            dcp.load(state, checkpoint_id=folder)
            scaler = torch.amp.GradScaler(side.device.type, 16.0, growth_interval=2)
        else:
            train_clipped(side, model, optimizer, scaler, range(4))
            dcp.save(state, checkpoint_id=folder)
        train_clipped(side, model, optimizer, scaler, range(4, 8))
        results.append(flat(model.parameters()))
    assert torch.equal(*results)


@pytest.mark.long(but=["fsdp2"])
@pytest.mark.everyday
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_clipped_run_resumes_exactly_through_dcp(job, device, tmp_path, kind):
    if device == "simgpu":
        pytest.skip("GradScaler does not know the simulated GPU")
    job(resumed_through_dcp, tmp_path, kind)


def weights_with_scales_that_grow(rank):
    side, results = Side(rank), []
    for interval in 1000, 1:
        model = wrapped(side, "ddp")
        optimizer, reducer = sgd(model), tt.compress(model, TINY)
        scaler = torch.amp.GradScaler(side.device.type, 4.0, growth_interval=interval)
        for step in range(5):
            optimizer.zero_grad()
            scaler.scale(side.loss(model, step)).backward()
            scaler.step(optimizer)
            scaler.update()
        results.append(flat(model.parameters()))
        reducer.close()
    assert torch.equal(*results)


@pytest.mark.everyday
def test_residuals_follow_the_loss_scale(job, device):
    if device == "simgpu":
        pytest.skip("GradScaler does not know the simulated GPU")
    job(weights_with_scales_that_grow)


def range_test(rank, kind, spec, how):
    side, results = Side(rank), []
    for searches in False, True:
        model = wrapped(side, kind)
        optimizer = sgd(model, momentum=0.9)
        known = optimizer if spec != SMALL else None
        tt.compress(model, spec, optimizer=known)
        if searches:
            first = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
            optimizer.param_groups[0]["lr"] = 3.0
            side.train(model, optimizer, range(50, 54))
            if how == "in place":  # as dcp.load() does
                own = model.state_dict()
                for name, value in first[0].items():
                    own[name].copy_(value)
                first = own, first[1]
            model.load_state_dict(first[0])
            if how == "new optimizer":
                optimizer = sgd(model, momentum=0.9)
            else:
                optimizer.load_state_dict(first[1])
        results.append(side.train(model, optimizer, range(4)))
    assert torch.equal(*results)


@pytest.mark.long(but=["ddp-preset:small-loaded"])
@pytest.mark.parametrize(
    ("kind", "spec", "how"),
    [
        ("ddp", SMALL, "loaded"),
        ("ddp", "preset:tiny", "new optimizer"),
        ("ddp", "preset:lean", "loaded"),
        ("ddp", SMALL, "in place"),
        ("fsdp2", SMALL, "loaded"),
        ("fsdp2", SMALL, "in place"),
    ],
)
def test_a_range_test_leaves_no_trace(job, kind, spec, how):
    job(range_test, kind, spec, how)


def no_rollback(rank, kind, habits):
    side, results = Side(rank), []
    for habit in "none", *habits:
        model = wrapped(side, kind)
        optimizer = sgd(model, momentum=0.9)
        tt.compress(model, SMALL)
        side.train(model, optimizer, range(3))
        kept = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        if habit == "swap" or (habit == "alone" and rank.rank == 0):
            with torch.no_grad():
                model.module[0].weight.zero_()
            model.load_state_dict(kept[0])
        if habit == "round trip":
            model.load_state_dict(kept[0])
        if habit == "round trip" or (habit == "alone" and rank.rank == 0):
            optimizer.load_state_dict(kept[1])
        if habit == "probe" and rank.rank == 0:
            side.loss(model, 99)
        dist.barrier()
        results.append(side.train(model, optimizer, range(3, 6)))
    assert all(torch.equal(results[0], other) for other in results)


@pytest.mark.long
@pytest.mark.everyday
def test_weights_that_are_put_back_keep_their_residuals(job):
    job(no_rollback, "ddp", ["swap", "round trip", "alone", "probe"])
    job(no_rollback, "fsdp2", ["round trip"])


def rarely_used(rank, options):
    """All that `b` has got arrives, although no rank uses it in every second step."""
    side = Side(rank)
    model = side.ddp(Sums(), find_unused_parameters=True, **options)
    tt.compress(model, "topk:ratio=0.25+ef")
    arrived, sent = torch.zeros(4096), torch.zeros(4096, device=side.device)
    for step in range(40):
        model.zero_grad(set_to_none=step % 4 != 1)
        values = side.random(step, 4096) * (step < 12)
        is_used = step % 2 == 0 and (rank.rank == 0 or step % 4 == 0)
        model(values, values if is_used else None).backward()
        sent += values * is_used / rank.size
        if model.module.b.grad is not None:
            arrived += model.module.b.grad.cpu()
    dist.all_reduce(sent)
    torch.testing.assert_close(arrived, sent.cpu(), rtol=1e-4, atol=1e-4)


@pytest.mark.everyday
@pytest.mark.parametrize("options", [{}, {"gradient_as_bucket_view": True}])
def test_the_residual_of_an_unused_parameter_waits(job, options):
    job(rarely_used, options)


def handed_over(rank, options):
    """Returns how many gradients had left when the last one of the only bucket was computed."""
    side, submit, results = Side(rank), average.DdpAverager.submit, []
    for is_compressed in False, True:
        torch.manual_seed(0)
        net = nn.Sequential(*(nn.Linear(1024, 1024, bias=False) for _ in range(4)))
        model = side.ddp(net, bucket_cap_mb=100, **options)
        optimizer, left, counts = sgd(model, lr=1e-4), [], []
        if is_compressed:
            tt.compress(model, "none")
            average.DdpAverager.submit = lambda own, parts: left.extend(parts) or submit(own, parts)  # noqa: B023
        net[0].weight.register_hook(lambda _: counts.append(len(left)))  # noqa: B023
        for step in range(3):
            optimizer.zero_grad(set_to_none=step % 2 == 0)
            with model.no_sync():
                model(side.random(step, 2, 1024)).sum().backward()
            left.clear()
            model(side.random(step + 9, 2, 1024)).square().mean().backward()
            optimizer.step()
        results.append(flat(model.parameters()))
    assert torch.equal(*results)
    return counts[-1]


@pytest.mark.long(but=["options0"])
@pytest.mark.everyday(only=["options0"])
@pytest.mark.parametrize("options", [{}, {"gradient_as_bucket_view": True}])
def test_a_gradient_does_not_wait_for_its_bucket(job, options):
    assert job(handed_over, options) == [3, 3]


def with_late_copies(rank):
    ddp_private.may_copy_early = lambda model: True  # as if it did not know the option
    return handed_over(rank, {"batched_grad_copy": True})


def test_a_gradient_that_is_not_in_its_bucket_yet_stays(job):
    if "batched_grad_copy" not in nn.parallel.DistributedDataParallel.__init__.__code__.co_varnames:
        pytest.skip("this DDP always copies at once")
    assert job(with_late_copies) == [0, 0]


def patched_functions(rank):
    def functions():
        return (
            nn.utils.clip_grads_with_norm_,
            torch.amp.GradScaler.scale,
            torch.optim.SGD.__base__.load_state_dict,
        )

    side, before = Side(rank), (tt.patches(), functions())
    tt.compress(model := side.ddp(mlp()), SMALL, follow=False)
    assert set(tt.patches()) - set(before[0]) <= {_patches.NEW_GROUP.name}
    lean = tt.compress(model := side.ddp(mlp()), "preset:lean")
    assert set(added_patches()) <= {_patches.NEW_GROUP.name} and _patches.UPDATED.is_active
    lean.close()
    assert set(tt.patches()) - set(before[0]) <= {_patches.NEW_GROUP.name}
    for end in "close", "die", "unpatch":
        model = side.ddp(mlp())
        reducer = tt.compress(model, SMALL)
        side.train(model, sgd(model), range(3))
        assert all(new is not old for new, old in zip(functions(), before[1]))
        pickled(model)
        if end == "die":
            del model, reducer
            collect_until(lambda: functions() == before[1])
        else:
            reducer.close() if end == "close" else tt.unpatch()
        assert functions() == before[1]
    assert not added_patches()
    side.train(model, sgd(model), range(3))


@pytest.mark.everyday
def test_patches_go_with_the_reducer(job):
    job(patched_functions)


def unknown_fsdp(rank):
    side = Side(rank)
    model = wrapped(side, "fsdp2")
    tt.compress(model, SMALL)
    fsdp2_private._locals_of = lambda function: {}
    with pytest.raises(RuntimeError, match="this release of PyTorch"):
        side.loss(model, 0).backward()


def test_fsdp_that_has_changed_inside_is_refused_and_not_dense(job):
    job(unknown_fsdp)


def around_the_training(rank):
    side = Side(rank)
    model = side.ddp(mlp())
    optimizer = sgd(model, momentum=0.9)
    rounds = tt.sync(model, optimizer, "local:steps=2")
    side.train(model, optimizer, range(2))
    rounds.close()
    reducer = tt.compress(model, "preset:tiny", optimizer=optimizer)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "tersum")
        for step in range(6):
            torch.autograd.grad(side.loss(model.module, 98), list(model.parameters()))
            side.loss(model.module, 99).backward()  # on top of the last step's gradients
            side.train(model, optimizer, [step])
    state = reducer.state_dict()
    side.train(model, optimizer, [6])
    assert reducer.step == 7
    reducer.load_state_dict(state)
    assert reducer.step == 6
    if rank.rank == 0:  # goes on alone
        side.loss(model.module, 7).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        assert flat(p.grad for p in model.parameters()).norm() == pytest.approx(0.01, rel=1e-3)
    dist.barrier()
    for arguments in (None,), (SMALL, "*.bias=none"):
        with pytest.raises(TypeError, match="takes a spec"):
            tt.compress(model, *arguments)


def test_local_passes_and_other_methods_around_it_do_no_harm(job):
    job(around_the_training)
