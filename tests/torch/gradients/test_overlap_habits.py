"""overlap() changes no result, whichever optimizers there are and whatever reads the model."""

import functools
import logging
import logging.handlers

import pytest
import tersum.torch as tt
import torch
from small_models import Side, as_on_gloo, flat, mlp, sgd
from tersum.torch._frameworks.ddp.optimizer import _SEPARABLE
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


def overlap(side, optimizer, model):
    return tt.overlap(optimizer, model) if side.is_ours else optimizer


def two_optimizers(side, habit):
    model = side.ddp(mlp())
    big = torch.optim.SGD([p for p in model.parameters() if p.dim() == 2], lr=0.1, momentum=0.9)
    rest = [p for p in model.parameters() if p.dim() < 2 or habit == "shared"]
    small = torch.optim.AdamW(rest, lr=0.01)
    overlap(side, big, model)
    if habit == "both":
        overlap(side, small, model)
    for step in range(6):
        side.loss(model, step).backward()
        for optimizer in (small, big) if habit == "other first" else (big, small):
            optimizer.step()
        model.zero_grad()
    return flat(model.parameters())


@pytest.mark.parametrize("habit", ["overlapped first", "other first", "both", "shared"])
def test_two_optimizers(job, habit):
    job(as_on_gloo, two_optimizers, habit)


def separable(rank, kind):
    results = []
    for overlapped in (False, True):
        side = Side(rank)
        model = side.ddp(mlp())
        optimizer = kind([p for p in model.parameters() if p.dim() == 2], lr=0.01)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        tt.compress(model)
        if overlapped:
            tt.overlap(optimizer, model)
        for step in range(4):
            model.zero_grad()
            with torch.autocast(rank.device.type, torch.bfloat16):
                loss = side.loss(model, step)
            loss.backward()
            optimizer.step()
            schedule.step()
        assert not overlapped or sum(bool(w.update) for w in optimizer.overlap.works.values()) == 3
        results.append(flat(model.parameters()))
    assert torch.equal(*results)


@pytest.mark.parametrize("kind", sorted(_SEPARABLE - {torch.optim.SparseAdam}, key=str))
def test_known_optimizers_step_layer_by_layer_with_the_same_bits(job, kind):
    job(separable, kind)


class Normalised(torch.optim.SGD):
    """Its step depends on all gradients together."""

    def step(self, closure=None):
        torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.01)
        return super().step(closure)


def unknown(side, kind):
    model = side.ddp(mlp())
    if kind == "ZeroRedundancyOptimizer":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, side.group)
    else:
        optimizer = Normalised(model.parameters(), lr=1)
    records = logging.handlers.BufferingHandler(10)
    logging.getLogger("tersum.torch").addHandler(records)
    weights = side.train(model, overlap(side, optimizer, model), range(5))
    said = [kind in record.getMessage() for record in records.buffer]
    assert said == [True] * (side.is_ours and side.rank == 0)
    return weights


@pytest.mark.parametrize("kind", ["Normalised", "ZeroRedundancyOptimizer"])
def test_other_optimizers_step_whole_and_the_log_says_so_once(job, kind):
    job(as_on_gloo, unknown, kind)


class Accumulating(torch.optim.Optimizer):
    """Like Accelerate's wrapper: it steps only now and then, and never calls __init__()."""

    def __init__(self, optimizer):
        self.optimizer, self.is_due = optimizer, True

    @property
    def param_groups(self):
        return self.optimizer.param_groups

    def step(self):
        if self.is_due:
            self.optimizer.step()

    def zero_grad(self):
        if self.is_due:
            self.optimizer.zero_grad()


def wrapped(side):
    model = side.ddp(mlp())
    optimizer = overlap(side, Accumulating(sgd(model)), model)
    for step in range(8):
        model.require_backward_grad_sync = optimizer.is_due = step % 2 == 1
        side.loss(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()
    if side.is_ours:
        assert len(optimizer.overlap.works) == 6
        optimizer.finish()
    return flat(model.parameters())


def test_a_wrapper_that_accumulates(job):
    job(as_on_gloo, wrapped)


def reading(side, habit, as_view):
    model = side.ddp(mlp(), gradient_as_bucket_view=as_view)
    optimizer = overlap(side, sgd(model, momentum=0.9), model)
    weight, seen = model.module[0].weight, []
    kept = model.module.state_dict() if habit == "kept state_dict" else None
    if habit == "hooks":
        optimizer.register_step_pre_hook(lambda *_: seen.append(flat([weight])))
        optimizer.register_step_post_hook(lambda *_: seen.append(flat([weight])))

    def closure():
        if habit != "no zero_grad" or not side.is_ours:
            model.zero_grad(set_to_none=habit != "zeros")
        with FlopCounterMode(display=False) if habit == "mode" else torch.enable_grad():
            loss = side.loss(model.forward if habit == "forward" else model, step)
        loss.backward()
        if habit == "accumulation":
            side.loss(model, step + 10).backward()
        return loss

    for step in range(5):  # noqa: B007 (the closure reads it)
        if habit == "closure":
            seen.append(flat([optimizer.step(closure)]))
            continue
        closure()
        optimizer.step()
        if habit == "two steps":
            optimizer.step()
        elif habit == "gradient":
            seen.append(flat([weight.grad]))
        elif habit == "state":
            seen.append(flat([optimizer.state[weight]["momentum_buffer"]]))
        elif habit == "zeros":
            model.zero_grad(set_to_none=False)
            assert not side.is_ours or step == 0 or len(optimizer.overlap.works) == 6
            seen.append(flat([weight.grad]))
        elif kept:
            seen.append(flat(kept.values()))
    return torch.cat([flat(model.parameters()), *seen])


@pytest.mark.parametrize("as_view", [False, True])
@pytest.mark.parametrize(
    "habit",
    [
        "accumulation",
        "closure",
        "forward",
        "gradient",
        "hooks",
        "kept state_dict",
        "mode",
        "no zero_grad",
        "state",
        "two steps",
        "zeros",
    ],
)
def test_habits_around_the_step(job, habit, as_view):
    job(as_on_gloo, reading, habit, as_view)


def two_models(side):
    first, second = side.ddp(torch.nn.Sequential(mlp()[0])), side.ddp(mlp())
    both = torch.nn.Sequential(first, second)
    optimizer = overlap(side, overlap(side, sgd(both, momentum=0.9), first), second)
    return side.train(both, optimizer, range(5))


def test_one_optimizer_for_two_models(job):
    job(as_on_gloo, two_models)


def transformed(side, habit):
    net = mlp()
    if habit == "compiled blocks":
        net[2] = torch.compile(net[2], backend="eager")
    model = side.ddp(net, bucket_cap_mb=1e-5 if habit == "again" else None)
    if habit == "compiled":
        model = torch.compile(model, backend="aot_eager")
    optimizer = overlap(side, sgd(model, momentum=0.9), model)
    run = functools.partial(checkpoint, model, use_reentrant=False) if habit == "again" else model
    for step in range(5):
        optimizer.zero_grad()
        side.loss(run, step).backward()
        optimizer.step()
    return flat(model.parameters())


@pytest.mark.parametrize("habit", ["compiled", "compiled blocks", "again"])
def test_models_that_are_compiled_or_computed_again(job, habit):
    job(as_on_gloo, transformed, habit)


def refusals(rank):
    side = Side(rank)
    model = side.ddp(mlp())
    with pytest.raises(ValueError, match="needs a DistributedDataParallel, not a Sequential"):
        tt.overlap(sgd(model), model.module)
    with pytest.raises(ValueError, match="object is not a torch.optim.Optimizer"):
        tt.overlap(object(), model)
    optimizer = tt.overlap(sgd(model), model)
    with pytest.raises(ValueError, match="has been called"):
        tt.overlap(optimizer, model)


def test_refusals(job):
    job(refusals)
