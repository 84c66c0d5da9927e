"""Gradients that a program clears never reach the weights, and those that it uses are all kept."""

import warnings

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from lettered_loops import CLEARS, TINY, Run
from patched import added_patches
from small_models import pickled, sgd
from tersum._feedback.loops import Doubt
from tersum.torch import _launcher
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.utils import clip_grad_value_

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

RANDOM = "randomk:ratio=0.05+ef"


def as_without_false_passes(rank, letters, **options):
    got, right = Run(rank, **options), Run(rank, **options, follow=False)
    weights = got.play(letters)
    assert weights[1::2].any() and not weights[::2].any(), (letters, options)
    assert torch.equal(weights, right.play(letters.replace("x", ""))), (letters, options)
    assert got.reducer.step == right.reducer.step


def clearing(rank, kinds):
    warnings.simplefilter("error", UserWarning)
    for kind in kinds:
        for clear in CLEARS:
            as_without_false_passes(rank, "zbsxzbszxzbs", kind=kind, clear=clear)
        for letters in "xzbsxzxzxzbs", "bbszxxzbbsxxxzbs", "bsz" * 20 + "xzbsxxzbs":
            as_without_false_passes(rank, letters, kind=kind, spec=RANDOM)
        if kind != "fsdp2":
            as_without_false_passes(rank, "nbsxznbsxzbs", kind=kind)


@pytest.mark.everyday
def test_a_cleared_pass_of_ddp_has_never_happened(job):
    job(clearing, ["ddp", "views", "unused"])


def test_a_cleared_pass_of_fsdp_has_never_happened(job):
    job(clearing, ["fsdp2", "fsdp1", "original"])


def optimizers(rank):
    def zero(model):
        return ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)

    for make in (
        lambda model: sgd(model, momentum=0.9),
        lambda model: torch.optim.Adam(model.parameters(), foreach=True),
        lambda model: torch.optim.Adam(model.parameters(), fused=rank.device.type == "cpu"),
        *[zero] * (rank.device.type == "cpu"),
    ):
        as_without_false_passes(rank, "zbsx" * 5 + "zbs", make=make, is_given=True)

    got, right = Run(rank), Run(rank, follow=False)
    for _ in range(4):  # as Lightning does it
        for run in got, right:
            run.optimizer.step(lambda run=run: run.play("zb"))
        got.play("x")
    assert torch.equal(got.weights(), right.weights())

    got = Run(rank)
    tt.overlap(got.optimizer, got.model)
    assert torch.equal(got.play("zbsx" * 4 + "zbs"), Run(rank).play("zbs" * 5))


def test_it_is_undone_with_any_optimizer(job):
    job(optimizers)


def in_backward(run):
    for parameter in run.parameters:
        optimizer = torch.optim.SGD([parameter], 0.1)
        parameter.register_post_accumulate_grad_hook(
            lambda _, its=optimizer: (its.step(), its.zero_grad()) and None
        )
    return lambda: None


def two_optimizers(run):
    first, second = (torch.optim.SGD([one], 0.1) for one in run.parameters)

    def update():
        for optimizer in [first, second][: 1 + (run.count % 3 == 0)]:
            optimizer.step()
            optimizer.zero_grad()

    return update


def compiled(run):
    return torch.compile(lambda: run.optimizer.step(), backend="eager")


def attacked(run):
    """A second pass is added to the first, with weights that are shifted for it."""

    def update():
        run.parameters[0].data.add_(1)
        run.play("b")
        run.parameters[0].data.sub_(1)
        run.optimizer.step()

    return update


def in_turns(run):
    optimizers = run.optimizer, sgd(run.model)
    return lambda: optimizers[run.count % 2].step()


def ordinary(rank):
    loops = [
        ("fsdp2", None, in_backward, "b" * 5),
        ("ddp", None, two_optimizers, "bs" * 10),
        ("ddp", sgd, compiled, "bsz" * 3),
        ("ddp", sgd, attacked, "bsz" * 3),
        ("ddp", sgd, in_turns, "bsz" * 5),
        ("ddp", None, lambda run: None, "bz" * 6),
        *[(kind, sgd, lambda run: run.update, "bbbsz" * 19) for kind in ("views", "original")],
    ]
    for number, (kind, make, update_of, letters) in enumerate(loops):
        states = []
        for follow in True, False:
            run = Run(rank, kind, make=make, follow=follow)
            run.update = update_of(run)
            weights = run.play(letters)
            states.append([weights, run.reducer.state_dict()["exchange"]])
            if kind in ("fsdp1", "original"):  # The norms for clipping are in that state.
                states[-1].pop()
            assert run.reducer.has_state, f"loop {number}"
            run.reducer.close()
            del run
        torch.testing.assert_close(*states, rtol=0, atol=0, msg=f"loop {number}")


def test_ordinary_loops_lose_nothing(job):
    job(ordinary)


def scaled(rank):
    """The scale grows in each step, and some steps overflow."""
    for kind in "ddp", "fsdp2":
        weights = []
        for has_false_passes in True, False:
            run, scaler = Run(rank, kind), torch.amp.GradScaler("cpu", 4, growth_interval=1)
            for step in range(9):
                run.play("z")
                scaler.scale(run.loss() * (torch.inf if step % 2 else 1)).backward()
                scaler.unscale_(run.optimizer)
                scaler.step(run.optimizer)
                if has_false_passes:
                    scaler.scale(run.model(*run.side.random(0, 2, 4096))).backward()
                scaler.update()
            weights.append(run.weights())
        assert weights[0].any() and torch.equal(*weights), kind


def test_loss_scales_and_skipped_steps_change_nothing(job):
    job(scaled, device="cpu")


def in_parts(rank):
    """One model holds both networks, and only the first takes a step after a false pass."""
    for set_to_none in True, False:
        weights = []
        for is_false in True, False:
            run = Run(rank, "unused", make=None)
            first, second = (torch.optim.SGD([one], 0.1) for one in run.parameters)
            for step in range(5):
                run.loss().backward()
                first.step()
                second.step()
                run.model.zero_grad(set_to_none)
                a, b = run.side.random(99 + step, 2, 4096)
                run.model(a, b if is_false else None).backward()
                first.step()
                run.model.zero_grad(set_to_none)
            weights.append(run.weights())
        assert torch.equal(*weights) and not weights[0][4096::2].any()

    run = Run(rank)
    for step in range(4):  # The program drops one gradient before the step.
        run.play("zx" if step < 2 else "zb")
        run.parameters[1].grad = None if step < 2 else run.parameters[1].grad
        run.play("s")
    assert run.weights()[:4096:2].any() and not run.weights()[4096::2].any()


@pytest.mark.ci
def test_only_the_cleared_parameters_lose_their_pass(job):
    job(in_parts)


def saving(rank):
    for kind, make in ("ddp", lambda model: sgd(model, momentum=0.9)), ("fsdp2", sgd):
        for ending in "x", "xz":
            got, right = (Run(rank, kind, make=make, is_given=kind == "ddp") for _ in "12")
            got.play("bsxzbs" + ending)
            right.play("bszbs")
            states = [pickled(run.reducer.state_dict()) for run in (got, right)]
            for state in states:
                del state["clipping_history"]
            torch.testing.assert_close(*states, rtol=0, atol=0)
            assert torch.equal(got.play("zbszbs"), right.play("zbszbs"))


def test_a_checkpoint_leaves_out_a_pass_that_no_step_has_used(job):
    job(saving)


def clamping(rank):
    """As a Wasserstein GAN does, between its false pass and the clearing."""
    for kind, letters in ("ddp", "zbsx"), ("ddp", "zbs" * 18 + "x"), ("fsdp2", "zbsx"):
        weights = []
        for follow in True, False:
            run = Run(rank, kind, follow=follow)
            for step in range(4):
                run.play(letters if follow else letters[:-1])
                for one in run.parameters:
                    one.data.clamp_(-0.01 / (1 + step), 0.01)
            weights.append(run.play("zbs"))
        assert torch.equal(*weights), (kind, letters)


def test_clamping_the_weights_is_no_update(job):
    job(clamping)


def clipping(rank):
    """PyTorch's own functions may write to the gradients after a cleared pass."""
    clips = {
        "ddp": lambda run: torch.nn.utils.clip_grad_norm_(run.parameters, 1),
        "views": lambda run: torch.nn.utils.clip_grad_value_(run.parameters, 0.1),
        "unused": lambda run: clip_grad_value_(run.parameters, 0.1),
        "fsdp2": lambda run: torch.nn.utils.clip_grad_norm_(run.parameters, 1),
        "original": lambda run: run.model.clip_grad_norm_(1),
    }
    for kind, clip in clips.items():
        run = Run(rank, kind)
        for _ in range(4):
            run.play("xzb")
            clip(run)
            weights = run.play("sz")
        assert run.reducer.has_state and weights.any() and not weights[::2].any(), kind


def test_clipping_is_no_doubt(job):
    job(clipping)


def unequal(run):
    run.play("bszx" + "z" * dist.get_rank() + "bs")


def steps_alone(run):
    run.play("bszb" + "s" * dist.get_rank() + "zbszbs")


def disagreeing(rank):
    for loop, options in (
        (unequal, {}),
        (unequal, {"clear": "data"}),
        (unequal, {"kind": "fsdp2"}),
        (steps_alone, {}),
    ):
        with pytest.raises(Doubt, match="only some ranks"):
            loop(Run(rank, **options))
    dist.barrier()  # Rank 0 must not leave before the other rank has reached its own error.


@pytest.mark.ci
def test_ranks_that_clear_differently_all_get_an_error(job):
    job(disagreeing)


def launched(rank):
    right = Run(rank).play("zbs" * 5)
    _launcher.install()
    assert torch.equal(Run(rank, spec=None).play("zbsx" * 5), right)
    unequal(Run(rank, spec=None))


@pytest.mark.ci
def test_an_unchanged_script_gets_no_error(job, capfd):
    job(launched, backend="gloo", device="cpu", environment={"TERSUM_COMPRESSOR": TINY})
    assert capfd.readouterr().err.count("continues without error feedback") == 1


def stateless(rank):
    run = Run(rank, spec="preset:lean", is_given=True)
    run.play("bsxzbs")
    assert not run.reducer._control.is_stateful
    assert not any("backward" in one for one in added_patches())


def test_a_compressor_without_state_is_not_watched(job):
    job(stateless)
