"""The limits of clipping and the factors of residuals are those that arithmetic gives."""

import math
from types import SimpleNamespace

import pytest
import tersum.torch as tt
import torch
from small_models import Side, Sums, flat
from tersum.torch._feedback.clipping import Clipping, Norms
from tersum.torch._feedback.scales import Scales, state_of
from torch import nn


def test_norms_are_squared_weighted_and_kept_apart():
    norms = Norms()
    norms.add_sent(torch.tensor([3.0, -4.0]), 2)
    norms.add_arrived(torch.full((4,), 49152.0, dtype=torch.float16), 0.5)
    norms.add_sent(torch.ones(1), 3)
    assert list(norms.settle()) == norms.settle() == [53, 2 * 49152**2]


# A step is the bound of the true norm, the norm that has arrived, and the framework's norm. One
# number stands for all three. Each run clips to 1, and lists its limits and its factors.
RUNS = {
    "rounding": ([(2, 2.03), (2, 2.1)], [1, 1.05], [1, 1]),
    "overflow": ([(0, 5), (9, math.inf), (math.nan, 9), 8], [1] * 4, [1, 1, 1, 1 / 8]),
    "no spike": ([3.9], [1], [1]),
    "spike": ([2, 2, 2, 8.2, 2], [1] * 5, [1, 1, 1, 2 / 8.2, 1]),
    "spike that has not arrived": ([(10, 0.5)], [1], [1]),
    "always clipped": ([8, 8, 8], [1] * 3, [1 / 8, 1, 1]),
    "drift": ([3, 3, 3, 3, 3, 1, 1, 1, 1], [1] * 9, [1] * 7 + [1 / 3, 1]),
    "drift of an even count": ([3, 1, 1], [1] * 3, [1, 1 / 3, 1]),
    "slight drift": ([1.9, 1.9, 1, 1, 1], [1] * 5, [1] * 5),
    "after spikes": ([8, 8, (0.5, 4), (2, 4)], [1, 1, 0.5, 2], [1 / 8, 1, 1 / 8, 1]),
    "other unit": ([(4, 4, 8), (0.25, 4, 8)], [1, 0.5], [1 / 8, 1 / 8]),
}


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize("name", RUNS)
def test_bursts_raise_the_limit_and_spikes_shrink_the_residuals(name, resumes):
    clipping, limits, factors = Clipping([]), [], []
    for step in RUNS[name][0]:
        bound, arrived, *norm = step if isinstance(step, tuple) else (step, step)
        clipping.norms.add_sent(torch.tensor([float(bound)]), 1)
        clipping.norms.add_arrived(torch.tensor([float(arrived)]), 1)
        if resumes:
            saved, clipping = clipping.save(), Clipping([])
            assert saved.shape == clipping.save().shape
            clipping.load(saved)
        limits.append(clipping.limit(1.0))
        factors.append(clipping.factor_of_residuals(1.0, *norm))
    assert limits == pytest.approx(RUNS[name][1])
    assert factors == pytest.approx(RUNS[name][2])


def backward(scales, bound, arrived, **options):
    norms = scales.norms_of_backward(0, **options)
    norms.add_sent(torch.tensor([float(bound)]), 1)
    norms.add_arrived(torch.tensor([float(arrived)]), 1)


def scales_for(factors):
    """The list gets each factor by which the residuals are multiplied."""

    def set_loss_scale(before, now):
        factors.extend([now / before] * (now != before))

    residuals = SimpleNamespace(scale_residuals=factors.append, set_loss_scale=set_loss_scale)
    return Scales([], residuals)


def test_the_first_clipping_of_a_pass_decides_and_is_applied_once():
    factors = []
    scales = scales_for(factors)
    backward(scales, 100, 1)
    backward(scales, 16, 32)
    assert (scales.limit(1e4, 32), scales.limit(0, 32), scales.has_clipped) == (1e4, 0, False)
    assert (scales.limit(2, 32), scales.limit(3, 32), scales.has_clipped) == (4, 6, True)
    for scale, with_clipping in (4, False), (8, False), (2, True), (2, True):
        scales.scaler = SimpleNamespace(get_scale=lambda scale=scale: scale)
        scales.follow(with_clipping)
    assert factors == [2, 1 / 8, 1 / 4]
    backward(scales, 3, 6, adds_up=True)
    backward(scales, 4, 8, adds_up=True)
    backward(scales, 0, math.sqrt(125), adds_up=True)
    assert scales.limit(1, 15) == pytest.approx(15 / 5)


def test_norms_are_measured_only_while_the_program_may_clip():
    def measures(versions):
        return [scales.norms_of_backward(one) is not None for one in versions]

    scales = scales_for([])
    assert measures([5, 5, 6, 6, 7]) == [True] * 4 + [False]
    scales.limit(1, 1)
    assert measures(range(65)) == [True] * 64 + [False]
    saved, scales = scales.history(), scales_for([])
    scales.load(state_of(saved))
    assert scales.has_clipped and measures([0]) == [False]
    scales.load(None)
    assert scales.has_clipped and measures(range(3)) == [True] * 3
    scales = scales_for([])
    measures([0, 1])
    scales.load(state_of(scales.history()))
    assert not scales.has_clipped and measures([0]) == [False]


def test_a_checkpoint_has_the_factor_that_is_due_and_the_loss_scale():
    factors = []
    old = scales_for(factors)
    old.scaler = SimpleNamespace(get_scale=lambda: 4)
    old.follow()
    backward(old, 8, 8)
    old.limit(1, 8)
    for state in old.save(), state_of(old.history()):
        new = scales_for(factors)
        new.scaler = SimpleNamespace(get_scale=lambda: 12)
        new.load(state)
        new.follow()
        backward(new, 8, 8)
        new.limit(1, 8)
        new.follow()
    assert factors == [1 / 8, 3, 1 / 8]


@pytest.mark.parametrize(
    ("state", "updates", "right"), [({}, 0, []), ({}, 1, [1 / 8]), (None, 0, [1 / 8])]
)
def test_the_first_step_after_a_resume_without_history_is_no_spike(state, updates, right):
    factors = []
    scales = scales_for(factors)
    scales.load(state)
    for version in range(updates):
        scales.norms_of_backward(version + 1)
    backward(scales, 8, 8)
    scales.limit(1, 8)
    scales.follow()
    assert factors == right


def burst(rank):
    side, local = Side(rank), 0.001 * (1 + 6 * rank.rank)
    bound = 64 * 0.005  # the root mean square of the ranks' norms
    for wrap in side.ddp, side.shard:
        model, twin, other = wrap(Sums()), wrap(Sums()), nn.Linear(1, 1, bias=False)
        tt.compress(model, "topk:ratio=0.05+ef")
        tt.compress(twin, "topk:ratio=0.05+ef", follow=False)
        for step, values in enumerate([side.random(0, 4096), local, 0.0]):
            for one in model, twin:
                one.zero_grad()
                one(values, 0.0).backward()
            plain, factor = flat(p.grad for p in twin.parameters()), 1
            if step == 0:
                nn.utils.clip_grad_norm_(model.parameters(), 1000)
            if step == 1:
                other.weight.grad = torch.ones(1, 1)
                nn.utils.clip_grad_norm_(other.parameters(), 0.5)
                assert other.weight.grad.item() == pytest.approx(0.5, rel=1e-4)
                nn.utils.clip_grad_norm_(model.parameters(), 0.01)
            if step > 0:  # The burst is clipped as the true gradient is, and so is what is left.
                factor = 0.01 / bound
            assert plain.norm() > 10 * bound
            got = flat(p.grad for p in model.parameters())
            torch.testing.assert_close(got, plain * factor, rtol=1e-3, atol=1e-5)


@pytest.mark.long
def test_clip_grad_norm_uses_the_norms_of_all_ranks(job):
    job(burst)


def clipped_locally(rank):
    for scale in 1, 8:
        model, scaler = Side(rank).ddp(Sums()), torch.amp.GradScaler("cpu", 8, enabled=scale > 1)
        tt.compress(model, "none", clip=4.0, scaler=scaler if scale > 1 else None)
        for _ in range(3):
            model.zero_grad()
            scaler.scale(model(3.0 + rank.rank, 0.01 + 0.02 * rank.rank)).backward()
            right = torch.tensor([4 / 2**0.5 / 64, 0.02]).repeat_interleave(4096)
            torch.testing.assert_close(flat(p.grad for p in model.parameters()), scale * right)


@pytest.mark.long
def test_clip_limits_each_local_gradient_in_the_unit_of_the_loss_scale(job):
    job(clipped_locally)
