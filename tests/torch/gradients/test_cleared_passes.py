"""Gradients that a program clears never reach the weights, and those that it uses are all kept."""

import contextlib
import functools
import warnings

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from small_models import Side, Sums, flat, pickled, sgd
from tersum.torch import _launcher
from tersum.torch._gradients import cleared
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.optim import ZeroRedundancyOptimizer

pytestmark = pytest.mark.on_gpus

TINY, RANDOM = "preset:tiny", "randomk:ratio=0.05+ef"
HALF = torch.arange(4096) % 2  # Only passes that are cleared have a gradient at the even places.
WRAPPERS = {
    "ddp": Side.ddp,
    "views": lambda side, net: side.ddp(net, gradient_as_bucket_view=True),
    "unused": lambda side, net: side.ddp(net, find_unused_parameters=True),
    "fsdp2": Side.shard,
    "fsdp1": lambda side, net: FullyShardedDataParallel(net, device_id=side.device),
    "original": lambda side, net: FullyShardedDataParallel(
        net, device_id=side.device, use_orig_params=True
    ),
}
CLEARS = {
    "optimizer": lambda run: run.optimizer.zero_grad(),
    "zeros": lambda run: run.optimizer.zero_grad(set_to_none=False),
    "model": lambda run: run.model.zero_grad(),
    "none": lambda run: [setattr(p, "grad", None) for p in run.parameters],
    "data": lambda run: [p.grad.data.zero_() for p in run.parameters if p.grad is not None],
}


class Run:
    """A compressed model, whose loop is written as letters."""

    def __init__(self, rank, kind="ddp", spec=TINY, make=sgd, clear="model", **options):
        self.side, self.clear, self.count = Side(rank), CLEARS[clear], 0
        self.model = WRAPPERS[kind](self.side, Sums())
        self.parameters = list(self.model.parameters())
        self.optimizer = make and make(self.model)
        if options.pop("is_given", False):
            options["optimizer"] = self.optimizer
        self.reducer = spec and tt.compress(self.model, spec, **options)
        self.update = make and self.optimizer.step

    def loss(self):
        self.count += 1
        a, b = self.side.random(self.count, 2, 4096) * HALF.to(self.side.device)
        return self.model(a, b)

    def play(self, letters):
        """b: a true pass, n: one in no_sync(), x: a false one, s: a step, z: a clearing."""
        for letter in letters:
            if letter in "bn":
                with self.model.no_sync() if letter == "n" else contextlib.nullcontext():
                    self.loss().backward()
            elif letter == "x":
                self.model(*(9 + self.side.random(0, 2, 4096))).backward()
            elif letter == "s":
                self.update()
            elif letter == "z":
                self.clear(self)
        return self.weights()

    def weights(self):
        if isinstance(self.model, FullyShardedDataParallel):
            with FullyShardedDataParallel.summon_full_params(self.model):
                return flat(self.model.parameters())
        return flat(self.parameters)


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
    assert not Run(rank).play("bsz" * 20 + "xxzbszbs")[::2].any()  # It has no copy by then.


def test_it_is_undone_with_any_optimizer(job):
    job(optimizers)


def by_hand(run, through_data, rate=0.1):
    with torch.no_grad():
        for one in run.parameters:
            (one.data if through_data else one).sub_(one.grad, alpha=rate)


def with_masters(run):
    masters = [one.detach().clone() for one in run.parameters]
    optimizer = torch.optim.SGD(masters, 0.1)

    def update():
        optimizer.param_groups[0]["lr"] = 0.1 * (run.count % 2 == 0)
        for master, one in zip(masters, run.parameters):
            master.grad = one.grad.clone()
        optimizer.step()
        for master, one in zip(masters, run.parameters):
            one.data.copy_(master)

    return update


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


def line_search(run):
    optimizer = torch.optim.LBFGS(run.parameters, max_iter=3, lr=1e-3)
    return lambda: optimizer.step(lambda: (run.play("zb"), torch.tensor(-1.0 * run.count))[1])


def later_by_hand(run):
    return lambda: run.optimizer.step() if run.count < 20 else by_hand(run, True)


def ordinary(rank):
    loops = [
        ("ddp", None, lambda run: lambda: by_hand(run, True), "bsz" * 6),
        ("ddp", sgd, lambda run: lambda: by_hand(run, True), "bsz" * 6),
        ("ddp", sgd, later_by_hand, "bsz" * 26),
        ("ddp", None, lambda run: lambda: by_hand(run, False, 0.1 * (run.count % 2)), "bsz" * 9),
        ("fsdp2", None, lambda run: lambda: by_hand(run, False), "bbsz" * 4),
        ("fsdp1", None, lambda run: lambda: by_hand(run, True), "bsz" * 4),
        ("ddp", None, with_masters, "bsz" * 10),
        ("fsdp2", None, in_backward, "b" * 5),
        ("ddp", None, two_optimizers, "bs" * 10),
        ("ddp", None, line_search, "s" * 4),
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


def shrinking(run):
    for _ in range(6):
        run.play("zbsx")
        for one in run.parameters:
            one.data.mul_(0.9)


def unequal(run):
    run.play("bszx" + "z" * dist.get_rank() + "bs")


def steps_alone(run):
    run.play("bszb" + "s" * dist.get_rank() + "zbszbs")


def without_optimizer(run):
    run.update = lambda: by_hand(run, True)
    run.play("zbsx" * 6)


def doubting(rank):
    for loop, options, reason in (
        (unequal, {}, "only some ranks"),
        (unequal, {"clear": "data"}, "only some ranks"),
        (unequal, {"kind": "fsdp2"}, "only some ranks"),
        (steps_alone, {}, "only some ranks"),
        (without_optimizer, {"make": None}, "no optimizer is seen"),
        (shrinking, {}, "change by other means"),
    ):
        run = Run(rank, **options)
        with pytest.raises(cleared.Doubt, match=f"{reason}.*no_sync"):
            loop(run)
        assert loop is not without_optimizer or not run.weights()[::2].any()


def test_a_doubt_is_an_error_on_all_ranks(job):
    job(doubting)


def launched(rank):
    right = Run(rank).play("zbs" * 5)
    _launcher.install()
    assert torch.equal(Run(rank, spec=None).play("zbsx" * 5), right)
    for kind in "ddp", "fsdp2":
        run = Run(rank, kind, spec=None, make=None)
        run.update = functools.partial(by_hand, run, kind == "ddp")
        before = run.play("zbsx" * 6 + "zb")
        assert not before[::2].any()
        assert flat(one.grad for one in run.parameters)[1::2].all()  # Nothing is held back.


def test_an_unchanged_script_goes_on_uncompressed_in_a_doubt(job, capfd):
    job(launched, backend="gloo", device="cpu", environment={"TERSUM_COMPRESSOR": TINY})
    assert capfd.readouterr().err.count("go uncompressed from now on") == 2


def stateless(rank):
    run = Run(rank, spec="preset:lean", is_given=True)
    run.play("bsxzbs")
    assert run.reducer._cleared is None and not any("backward" in one for one in tt.patches())


def test_a_compressor_without_state_is_not_watched(job):
    job(stateless)
