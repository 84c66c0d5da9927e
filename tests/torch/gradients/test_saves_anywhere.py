"""A save reads the state of the last applied update, and never changes the training."""

import contextlib
import io
import threading
import time

import pytest
import saves_anywhere
import tersum.torch as tt
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from saves_anywhere import SPEC, FrontEnd, Loop, Net
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

INEXACT = "so a resume is not exact"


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


@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.soak) for n in (2, 3, 4))])
@pytest.mark.parametrize("make", [Ddp, Fsdp2])
def test_saves_at_random_places_change_no_bit_and_lose_no_gradient(make, seed, capfd):
    inexact, _ = run_ranks(saves_anywhere.check, make, seed, backend="gloo", hosts="ab")
    said = capfd.readouterr().err
    assert "lacks" not in said and "without" not in said
    assert said.count(INEXACT) <= inexact * len(make.savers)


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


def saves_between_exchanged_passes(rank):
    front = Ddp()
    for _ in range(2):
        front.model(saves_anywhere.gradient(0, rank.rank), lambda: None).backward()
    if rank.rank == 0:
        torch.save(front.optimizer.state_dict(), io.BytesIO())
    dist.barrier()


def test_a_save_after_several_unapplied_passes_succeeds_and_says_that_it_is_inexact(capfd):
    run_ranks(saves_between_exchanged_passes, backend="gloo", hosts="ab")
    assert capfd.readouterr().err.count(INEXACT) == 1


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
