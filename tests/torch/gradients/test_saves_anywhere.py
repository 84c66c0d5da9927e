"""A save reads the state of the last applied update, and never changes the training."""

import contextlib
import io
import signal
import threading
import time
from unittest import mock

import pytest
import saves_anywhere
import tersum.torch as tt
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from saves_anywhere import SPEC, FrontEnd, Loop, Net
from tersum.torch._gradients.exchange import Exchange
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long


class Ddp(FrontEnd):
    def __init__(self):
        self.model = self.wrap(Net())
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        self.close = tt.compress(self.model, SPEC).close

    def wrap(self, net):
        return DistributedDataParallel(net, bucket_cap_mb=0.004)

    def local_pass(self):
        return self.model.no_sync()

    def file_for_resume(self, own):
        dist.broadcast_object_list(box := [own], 0)
        return box[0]


class Fsdp2(Ddp):
    savers = [0, 1]

    def wrap(self, net):
        fully_shard(net.first)
        fully_shard(net.second)
        return fully_shard(net)

    @contextlib.contextmanager
    def local_pass(self):
        self.model.set_requires_gradient_sync(False)
        yield
        self.model.set_requires_gradient_sync(True)

    def file_for_resume(self, own):
        return own

    def weights(self):
        return torch.stack([one.detach().full_tensor() for one in self.model.parameters()])


@pytest.mark.ci(only=["Ddp-1"])
@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.long) for n in (2, 3, 4))])
@pytest.mark.parametrize("make", [Ddp, Fsdp2])
def test_saves_at_random_places_change_no_bit_and_lose_no_gradient(make, seed, capfd):
    run_ranks(saves_anywhere.check, make, seed, backend="gloo", hosts="ab")
    said = capfd.readouterr().err
    assert "lacks" not in said and "without" not in said and "no memory" not in said


def saves_late(rank):
    """Rank 1 would be far into its next pass when rank 0 saves."""
    loop = Loop(front := Ddp(), rank, seed=0, chance=0)
    loop.letters = "bszbszbszbsz"
    step, saves = front.optimizer.step, []

    def save_and_step():
        time.sleep(0.2 * (rank.rank == 0))
        if rank.rank == 0:
            torch.save(front.optimizer.state_dict(), file := io.BytesIO())
        saves.append((None if rank.rank else file.getvalue(), loop.owed))
        step()

    front.optimizer.step = save_and_step
    loop.run()
    for file, owed in saves:
        delivered = saves_anywhere.delivered_after_resume(Ddp(), file)
        torch.testing.assert_close(delivered, owed, rtol=0, atol=1e-4)


def test_ranks_that_run_ahead_keep_what_rank_0_needs_before_its_update():
    run_ranks(saves_late, backend="gloo", hosts="ab")


def own_file(optimizer):
    torch.save(optimizer.state_dict(), file := io.BytesIO())
    return file.getvalue()


def resumes_with(make, file, owed):
    delivered = saves_anywhere.delivered_after_resume(make(), file)
    assert owed.any()
    torch.testing.assert_close(delivered, owed, rtol=0, atol=1e-4)


def saves_between_exchanged_passes(rank, make):
    loop = Loop(front := make(), rank, seed=0, chance=0)
    loop.letters, front.close = "bszbsz", lambda: None
    loop.run()
    files = []
    for number in range(3):
        loop.backward(number)
        files.append(own_file(front.optimizer) if rank.rank in front.savers else None)
        dist.barrier()
    for file in files:
        resumes_with(make, file, loop.owed)


@pytest.mark.parametrize("make", [Ddp, Fsdp2])
def test_a_save_after_several_unapplied_passes_has_the_residuals_of_the_last_update(make):
    run_ranks(saves_between_exchanged_passes, make, backend="gloo", hosts="ab")


def saves_inside_the_update(rank, make):
    loop, files, earlier = Loop(front := make(), rank, seed=0, chance=0), [], []
    loop.letters = "bszbs"

    def save():
        files.append(own_file(front.optimizer) if rank.rank in front.savers else None)
        earlier.append(loop.owed)

    for register in front.optimizer.register_step_pre_hook, front.optimizer.register_step_post_hook:
        register(lambda *_: saves_anywhere.in_a_handler(save))
    loop.run()
    resumes_with(make, files[-2], earlier[-1])
    resumes_with(make, files[-1], loop.owed)


@pytest.mark.parametrize("make", [Ddp, Fsdp2])
def test_a_signal_inside_the_optimizers_step_saves_the_residuals_that_fit_the_weights(make):
    run_ranks(saves_inside_the_update, make, backend="gloo", hosts="ab")


def saves_like_a_gan(rank, is_saving):
    """Each optimizer applies its part of a pass, and the other part is cleared."""
    front, files, total = Ddp(), [], torch.zeros(2, saves_anywhere.SIZE)
    optimizers = [torch.optim.SGD([one], 1.0) for one in front.model.parameters()]
    del front.optimizer
    for number in range(6):
        front.model.zero_grad()
        front.model(saves_anywhere.gradient(number, rank.rank), lambda: None).backward()
        time.sleep(0.1 * (rank.rank == number // 2 % 2))
        optimizers[number % 2].step()
        total[number % 2] += sum(saves_anywhere.gradient(number, r) for r in (0, 1))[number % 2] / 2
        if is_saving and number > 1:
            files.append((None if rank.rank else own_file(optimizers[0]), total + front.weights()))
    dist.barrier()
    weights = front.weights()
    front.close()
    for file, owed in files:
        resumes_with(DdpOfTwoOptimizers, file, owed)
    return weights


class DdpOfTwoOptimizers(Ddp):
    def file_for_resume(self, own):
        state = torch.load(io.BytesIO(super().file_for_resume(own)))
        state["param_groups"][0]["params"].append(1)
        torch.save(state, file := io.BytesIO())
        return file.getvalue()


def compares_gans(rank):
    assert torch.equal(saves_like_a_gan(rank, False), saves_like_a_gan(rank, True))


def test_a_save_has_the_applied_part_of_a_pass_and_not_the_part_that_will_be_cleared():
    run_ranks(compares_gans, backend="gloo", hosts="ab")


def saves_a_kept_state(rank):
    loop = Loop(front := Ddp(), rank, seed=0, chance=0)
    loop.letters, front.close, kept = "bszbsz", lambda: None, front.optimizer.state_dict()
    loop.run()
    torch.save(kept, file := io.BytesIO())
    resumes_with(Ddp, file.getvalue(), loop.owed)


def test_a_kept_state_dict_follows_the_training_as_the_optimizers_tensors_do():
    run_ranks(saves_a_kept_state, backend="gloo", hosts="ab")


class OwnDdp(Ddp):
    def file_for_resume(self, own):
        return own


def saves_a_step_apart(rank, make):
    """Rank 1 saves after the second step. Rank 0 saves before it, and so cannot fetch."""
    front, files, owed = make(), [], []
    for number in range(2):
        gradient = saves_anywhere.gradient(number, rank.rank) * rank.rank
        front.model(gradient, lambda: None).backward()
        front.optimizer.step()
        front.optimizer.zero_grad()
        with mock.patch("tersum._feedback.placeholders.Contents.states", unfetched):
            files.append(own_file(front.optimizer))
        owed.append(saves_anywhere.gradient(number, 1) / 2)
    resumes_with(make, files[rank.rank], sum(owed) + front.weights())


def unfetched(contents):
    return {key: save(False) for key, save in contents.savers.items()}


@pytest.mark.parametrize("make", [OwnDdp, Fsdp2])
def test_ranks_that_have_saved_in_different_steps_keep_their_residuals(make, capfd):
    run_ranks(saves_a_step_apart, make, backend="gloo", hosts="ab")
    said = capfd.readouterr().err
    assert said.count("saved in different steps, 1 to 2") == 1 and "without" not in said


def signals_a_rescaling(rank):
    """The handler must find the residuals and their noted loss scale both changed."""
    front, scaler, files = Fsdp2(), ShardedGradScaler("cpu", 4.0, growth_interval=1), []
    set_scale = Exchange.set_loss_scale

    def interrupted(*arguments):
        set_scale(*arguments)
        signal.raise_signal(signal.SIGUSR1)

    for number in range(2):
        if number:
            owed = sum(saves_anywhere.gradient(0, one) for one in range(2)) / 2 + front.weights()
            signal.signal(signal.SIGUSR1, lambda *_: files.append(own_file(front.optimizer)))
        with mock.patch.object(Exchange, "set_loss_scale", interrupted if number else set_scale):
            loss = front.model(saves_anywhere.gradient(number, rank.rank), lambda: None)
            scaler.scale(loss).backward()
        scaler.step(front.optimizer)
        scaler.update()
        front.optimizer.zero_grad()
    front.close()
    resumes_with(Fsdp2, files[0], owed)


def test_a_signal_waits_until_all_residuals_have_a_new_loss_scale():
    run_ranks(signals_a_rescaling, backend="gloo", hosts="ab")


def accumulates_with_momentum(rank):
    model = DistributedDataParallel(saves_anywhere.Vector())
    optimizer, weight = torch.optim.SGD(model.parameters(), 1.0, 0.5), model.module.weight
    tt.compress(model, "topk:ratio=0.01+ef", optimizer=optimizer)
    true = sent = owed = last = arrived = 0
    unsent = torch.ones(saves_anywhere.SIZE, dtype=torch.bool)
    for number in range(2):
        gradients = [saves_anywhere.gradient(number, one)[0] for one in range(2)]
        model(gradients[rank.rank]).backward()
        true = 0.5 * true + last + sum(gradients) / 2
        last = weight.grad.clone()
        sent = 0.5 * sent + last
        owed += true - sent
        unsent &= sent == 0  # Top-k also clears the momentum of what it sends.
    with pytest.warns(UserWarning, match="no_sync"):
        for _ in range(110):
            optimizer.step()
            optimizer.zero_grad()
            model(torch.zeros(saves_anywhere.SIZE)).backward()
            arrived += weight.grad / (1 - 0.5)  # what the optimizer's momentum makes of it
    assert unsent.sum() > 1900 and owed[unsent].all()
    torch.testing.assert_close(arrived[unsent], owed[unsent], rtol=0, atol=1e-4)


def test_the_residuals_stay_when_the_optimizer_gets_its_momentum_back():
    run_ranks(accumulates_with_momentum, backend="gloo", hosts="ab")


def saves_on_a_timer(rank, make):
    right = Loop(make(), rank, seed=5, chance=0).run()
    loop, is_over, saved = Loop(make(), rank, seed=5, chance=0), threading.Event(), []

    def save():
        while not is_over.wait(0.001):
            torch.save(loop.front.optimizer.state_dict(), io.BytesIO())
            saved.append(True)

    def close(original=loop.front.close):
        is_over.set()
        timer.join()
        original()

    loop.front.close, timer = close, threading.Thread(target=save)
    timer.start()
    assert torch.equal(loop.run(), right) and saved


@pytest.mark.parametrize("make", [Ddp, Fsdp2])
def test_a_thread_that_saves_all_the_time_changes_no_bit(make):
    run_ranks(saves_on_a_timer, make, backend="gloo", hosts="ab")
