"""A loop that may not apply each pass once goes on without state, and gets what was owed."""

import copy
from unittest import mock

import pytest
import tersum.torch as tt
import torch
from lettered_loops import Run
from small_models import pickled, sgd
from tersum._feedback.loops import Doubt
from tersum.torch import _launcher
from tersum.torch._frameworks.fsdp1.model import is_fsdp1
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

TOPK, LINE = "topk:ratio=0.05+ef", "continues without error feedback"


def compare(rank, loop, spec=TOPK, **options):
    """Error feedback alone would leave the weights more than 0.5 off after these few steps."""
    got, right = Run(rank, spec=spec, **options), Run(rank, spec="none", **options)
    for run in got, right:
        loop(run)
    assert not got.reducer.has_state, (loop, options)
    off = (got.weights() - right.weights()).norm() / right.weights().norm()
    assert off < 0.02, (loop, options, off)
    return got


def step_again(run):
    """Makes a second step that changes nothing, so that the doubt itself costs no gradient."""
    groups = run.optimizer.param_groups
    rate, groups[0]["lr"] = groups[0]["lr"], 0
    state = copy.deepcopy(dict(enumerate(run.optimizer.state.values())))
    run.optimizer.step()
    groups[0]["lr"] = rate
    for index, own in enumerate(run.optimizer.state.values()):
        own.update(state[index])


def twice(run):
    run.play("zbs" * 4)
    step_again(run)
    run.play("zbs" * 3)


def twice_with_false_pass(run):
    """The pass in which the state goes is cleared, so a later one must get what is owed."""
    run.play("zbs" * 4)
    step_again(run)
    run.play("zxzbbs")


def with_momentum(run):
    """The last steps let the momentum run out."""
    twice(run)
    for _ in range(8):
        run.play("z")
        (0 * run.loss()).backward()
        run.play("s")


def with_closures(run):
    run.play("zbs" * 4)
    step_again(run)
    for _ in range(2):
        run.optimizer.step(lambda: run.play("zb"))


def overlapped(run):
    tt.overlap(run.optimizer, run.model)
    for _ in range(5):
        run.loss().backward()
        run.optimizer.step()
    run.optimizer.finish()
    step_again(run)
    run.play("zbs" * 2)


def scaled(run):
    """The scale changes, and the first step after the doubt overflows."""
    kind = ShardedGradScaler if is_fsdp1(run.model) else torch.amp.GradScaler
    scaler = kind("cpu", 64, growth_interval=2)
    for step in range(7):
        run.play("z")
        scaler.scale(run.loss() * (torch.inf if step == 4 else 1)).backward()
        scaler.step(run.optimizer)
        scaler.update()
        if step == 3:
            step_again(run)


def delivering(rank, kinds):
    for kind in kinds:
        compare(rank, twice, kind=kind)
    for loop in twice_with_false_pass, with_closures:
        compare(rank, loop, kind=kinds[0])


@pytest.mark.everyday
def test_ddp_delivers_what_is_owed_with_one_line(job, capfd):
    job(delivering, ["ddp", "views", "unused"])
    assert capfd.readouterr().err.count(LINE) == 5


@pytest.mark.ci
def test_fsdp_delivers_what_is_owed(job):
    job(delivering, ["fsdp2", "fsdp1", "original"])


def test_replicas_of_shards_deliver_what_is_owed(job):
    job(delivering, ["hsdp"], hosts="abcd")


def other_steps(rank):
    compare(rank, overlapped)
    # A sparse method would mask its velocity, and so differ from SGD anyway.
    compare(rank, with_momentum, "sign+ef", make=lambda one: sgd(one, momentum=0.5), is_given=True)
    for kind in "ddp", "fsdp2", "fsdp1":
        compare(rank, scaled, kind=kind)
    compare(rank, scaled, make=lambda model: sgd(model, fused=True))


def test_it_is_delivered_with_overlap_momentum_and_loss_scales(job):
    job(other_steps, device="cpu")


def by_hand(run):
    for _ in range(4):
        run.play("zb")
        for one in run.parameters:
            one.data.sub_(one.grad, alpha=0.1)


def with_masters(run):
    masters = [one.detach().clone() for one in run.parameters]
    optimizer = torch.optim.SGD(masters, 0.1)
    for _ in range(4):
        run.play("zb")
        for master, one in zip(masters, run.parameters):
            master.grad = one.grad.clone()
        optimizer.step()
        for master, one in zip(masters, run.parameters):
            one.data.copy_(master)


def sharpness(run, step=lambda run, both_passes: (both_passes(), run.optimizer.step())):
    def both_passes():
        run.play("zx")
        run.parameters[0].data.add_(1)
        run.play("zb")
        run.parameters[0].data.sub_(1)

    run.play("zbs" * 3)
    for _ in range(3):
        step(run, both_passes)


def sharpness_in_closure(run):
    sharpness(run, lambda run, both_passes: run.optimizer.step(both_passes))


def changing_weights(rank):
    for kind in "ddp", "fsdp2", "fsdp1":
        compare(rank, by_hand, kind=kind, make=None)
        compare(rank, sharpness, kind=kind)
    compare(rank, with_masters, make=None)
    compare(rank, sharpness_in_closure)


@pytest.mark.ci
def test_weights_that_change_without_a_step_are_a_doubt(job):
    job(changing_weights)


WRITES = {
    "replaced": lambda one, kept: setattr(one, "grad", one.grad + kept),
    "in place": lambda one, kept: one.grad.add_(kept),
    "through data": lambda one, kept: one.grad.data.add_(kept),
    "scaled": lambda one, _: one.grad.div_(2),
    "after clipping": lambda one, kept: (
        torch.nn.utils.clip_grad_norm_(one, 9),
        one.grad.add_(kept),
    ),
    "before clipping": lambda one, kept: (
        one.grad.add_(kept),
        torch.nn.utils.clip_grad_norm_(one, 9),
    ),
}


class Summing(torch.optim.Optimizer):
    """It adds something to the gradients inside its step."""

    def __init__(self, model):
        super().__init__(model.parameters(), {})

    def step(self):
        for one in self.param_groups[0]["params"]:
            one.data.sub_(one.grad.add_(1))


def writing(rank):
    cases = [("ddp", name) for name in WRITES] + [("fsdp2", "replaced"), ("fsdp1", "in place")]
    for kind, name in cases:
        run = Run(rank, kind)
        for is_cleared in False, True:
            run.play("zb")
            kept = run.parameters[0].grad.clone()
            run.play("zb" * is_cleared)
            WRITES[name](run.parameters[0], kept)
            run.play("szbs")
            assert run.reducer.has_state != is_cleared, (kind, name)

    for make in Summing, lambda one: sgd(one, momentum=0.9, nesterov=True, foreach=True):
        run = Run(rank, make=make)
        run.play("bzbszb")
        assert run.reducer.has_state == (make is not Summing)

    run = Run(rank)  # Only one rank writes, and to one element.
    run.play("bzb")
    run.parameters[0].grad[0] += rank.rank
    run.play("szb")
    assert not run.reducer.has_state


def test_a_write_is_a_doubt_only_after_an_undone_pass(job):
    job(writing)


def meta_learning(run, inner="n", tasks=1):
    for _ in range(4):
        old, found = copy.deepcopy(run.model.state_dict()), []
        for _ in range(tasks):
            optimizer = sgd(run.model)
            run.play("z" + inner)
            optimizer.step()
            run.play("zb")
            found.append([one.grad.clone() for one in run.parameters])
            run.model.load_state_dict(old)
        for one, gradients in zip(run.parameters, zip(*found)):
            one.grad = sum(gradients)
        run.optimizer.step()


def learning_to_learn(rank):
    got, right = Run(rank), Run(rank)
    meta_learning(got)
    for _ in range(4):
        right.count += 1
        right.play("zbs")
    assert torch.equal(got.weights(), right.weights())
    for options in {"inner": "b"}, {"tasks": 2}:
        run = Run(rank)
        meta_learning(run, **options)
        assert not run.reducer.has_state, options


def test_a_load_before_the_step_is_no_rollback(job, capfd):
    job(learning_to_learn)
    assert "were loaded without residuals" not in capfd.readouterr().err


def too_many(rank):
    for kind in "ddp", "fsdp2":
        got, right = Run(rank, kind), Run(rank, kind)
        assert torch.equal(got.play("bsz" * 20 + "xxzbszbs"), right.play("bsz" * 22)), kind
        assert got.reducer.has_state
    for held in 1, 2:
        weights = []
        for false_passes in 3, 0:  # The second parameter's gradient is zero, as in LoRA.
            run = Run(rank, make=None)
            run.update = torch.optim.SGD(run.parameters[:held], 0.1).step
            run.play("bsz")
            for _ in range(false_passes):
                false = 9 + run.side.random(0, 4096)
                run.model(false, 0 * false).backward()
            weights.append(run.play("zbbszbs"))
            assert run.reducer.has_state
        assert torch.equal(*weights)


def test_several_passes_are_undone_at_any_time(job):
    job(too_many)


def in_two_parts(letters):
    """1 and 2 step one parameter and clear it. - only clears the second, and S saves."""

    def loop(run):
        optimizers = [torch.optim.SGD([one], 0.1) for one in run.parameters]
        for letter in letters + "zb12" * 2:
            if letter in "12":
                optimizers[int(letter) - 1].step()
            if letter in "12-":
                run.parameters[letter != "1"].grad = None
            elif letter == "S":
                run.reducer.state_dict()
            else:
                run.play(letter)

    return loop


def partly_applied(rank):
    for letters in "bb1-", "b1b1-", "bb1b1b-b1", "b1b1bb2bbz", "b1b1Sb1Sb2bSbz", "b1S-":
        compare(rank, in_two_parts("b12" * 4 + letters), make=None)
    for spec in "powersgd:rank=1+ef", "sign+ef":
        compare(rank, in_two_parts("b12" * 4 + "bb1-"), spec, make=None)


def test_ddp_keeps_the_residuals_if_only_a_part_of_several_passes_is_cleared(job):
    job(partly_applied, hosts="aab")


def cleared_with_momentum(run):
    """The momentum returns to the optimizer when the third false pass begins."""
    run.play("zbs" * 4 + "zxxxzbs")
    assert not (run.reducer.has_state or run.weights()[::2].any())


def giving_momentum_back(rank):
    with pytest.warns(UserWarning, match="without model.no_sync"):
        cleared_with_momentum(Run(rank, make=lambda one: sgd(one, momentum=0.5), is_given=True))


def test_passes_are_undone_although_the_momentum_has_returned_among_them(job):
    job(giving_momentum_back)


def without_room(rank):
    with (
        mock.patch("tersum.torch._feedback.passes._SURE_ROOM", 0),
        mock.patch("tersum.torch._counters.Hosts.room", lambda *_: 1 << 40 if rank.rank else 0),
    ):
        for kind in "ddp", "fsdp2":
            compare(rank, lambda run: run.play("zbs" * 4 + "zbbs" * 2), kind=kind)


def test_without_room_for_a_copy_the_residuals_are_delivered(job, capfd):
    job(without_room)
    assert capfd.readouterr().err.count("no room to copy") == 2


def owing(rank):
    run = Run(rank, spec="sign+ef", make=lambda one: sgd(one, momentum=0.5), is_given=True)
    run.play("zbs" * 2)
    step_again(run)
    run.play("zbsz")
    (0 * run.loss()).backward()
    run.play("s")
    assert not any(one.grad.any() for one in run.parameters)


def test_one_update_delivers_all_so_that_a_checkpoint_lacks_nothing(job):
    job(owing)


def resuming(rank):
    for kind in "ddp", "fsdp2", "fsdp1":
        saved = pickled(compare(rank, twice, kind=kind).reducer.state_dict())
        run = Run(rank, kind)
        run.reducer.load_state_dict(saved)
        assert run.play("zbs").any() and run.reducer.has_state


def test_a_state_from_after_the_doubt_loads(job):
    job(resuming)


def resuming_before_the_delivery(rank):
    for kind in "ddp", "fsdp2", "fsdp1", "original":
        first = Run(rank, kind, TOPK)
        before = first.play("zbs" * 3)
        step_again(first)
        first.play("zxz")
        second = Run(rank, kind, TOPK)
        second.reducer.load_state_dict(pickled(first.reducer.state_dict()))
        second.count, start = first.count, second.weights()
        torch.testing.assert_close(
            second.play("bs") - start, first.play("bs") - before, rtol=0, atol=0.05
        )


@pytest.mark.ci
def test_a_state_has_what_is_still_owed(job):
    job(resuming_before_the_delivery)


def refusing(rank):
    with pytest.raises(Doubt, match=r"several optimizer steps.*preset:lean"):
        Run(rank, spec="dgc", is_given=True).play("bsszb")
    assert Run(rank, spec="dgc", is_given=True, follow=False).play("bsszbs").any()


def test_a_compressor_that_defines_the_update_is_refused(job):
    job(refusing)


def launched(rank):
    rights = [Run(rank, kind, "none") for kind in ("ddp", "fsdp2")]
    for right in rights:
        sharpness(right)
    _launcher.install()
    for kind, right in zip(("ddp", "fsdp2"), rights):
        sharpness(run := Run(rank, kind, spec=None))
        assert (run.weights() - right.weights()).norm() < 0.02 * right.weights().norm()


@pytest.mark.ci
def test_an_unchanged_script_follows_the_same_rule(job, capfd):
    job(launched, backend="gloo", device="cpu", environment={"TERSUM_COMPRESSOR": TOPK})
    assert capfd.readouterr().err.count(LINE) == 2
