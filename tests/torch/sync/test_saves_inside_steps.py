"""A signal's handler may save the state of sync() and of DeMo at any line of a step."""

import io
import signal
import sys

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from torch import nn

pytestmark = pytest.mark.long

ALL_SIZES = {"TERSUM_COMPRESS_MIN_BYTES": "1"}
RAMP = torch.arange(1.0, 257)
INTERRUPTED, END = 4, 12


class Run:
    """Only the first steps have gradients, so the rest comes from momenta and residuals."""

    def __init__(self, method):
        self.model = nn.ParameterList([torch.zeros(256), torch.zeros(256)])
        if method == "demo":
            self.optimizer = self.owner = tt.DeMo(self.model, lr=1, k=64)
        else:
            self.optimizer = torch.optim.SGD(self.model.parameters(), 1, foreach=False)
            self.owner = tt.sync(self.model, self.optimizer, method)

    def backward(self, number):
        self.optimizer.zero_grad()
        gradient = RAMP.roll(100 * dist.get_rank()) * (number < INTERRUPTED)
        sum(one @ gradient for one in self.model).backward()

    def train(self, first, last):
        for number in range(first, last + 1):
            self.backward(number)
            self.optimizer.step()
        return self

    def save(self):
        torch.save([self.model.state_dict(), self.owner.state_dict()], file := io.BytesIO())
        return file.getvalue()

    def load(self, saved):
        for part, state in zip((self.model, self.owner), torch.load(io.BytesIO(saved))):
            part.load_state_dict(state)
        return self

    def weights(self):
        return torch.cat([one.detach() for one in self.model])


def saves_in(call, save):
    """Returns the different results of save() in a handler, at each new line that `call` runs."""
    found, seen = {}, set()

    def trace(frame, *_):
        if not frame.f_globals["__name__"].startswith(("tersum.", "torch.optim.")):
            return None
        if (
            place := (frame.f_code, frame.f_lineno)
        ) not in seen or "optim" in frame.f_code.co_filename:
            seen.add(place)
            signal.raise_signal(signal.SIGUSR1)
        return trace

    signal.signal(signal.SIGUSR1, lambda signum, frame: found.setdefault(save()))
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(None)
    return list(found)


def of_all_ranks(value):
    found = [None] * dist.get_world_size()
    dist.all_gather_object(found, value)
    return found


def sync_at_any_line(rank, method):
    run = Run(method).train(1, INTERRUPTED - 1)
    run.backward(INTERRUPTED)
    saves = saves_in(run.optimizer.step, run.save)
    right = run.train(INTERRUPTED + 1, END).weights()
    run.owner.close()
    for index in range(max(of_all_ranks(len(saves)))):
        run = Run(method).load(saves[min(index, len(saves) - 1)])
        steps = run.owner.statistics()["steps"]
        assert steps in (INTERRUPTED - 1, INTERRUPTED)
        run.train(steps + 1, END).owner.close()
        torch.testing.assert_close(run.weights(), right)


@pytest.mark.parametrize(
    "method", ["muloco:steps=2|topk:ratio=0.25+ef", "muloco:steps=2,delay=2|topk:ratio=0.25+ef"]
)
def test_sync_keeps_its_momentum_and_residuals(job, method, capfd):
    job(sync_at_any_line, method, environment=ALL_SIZES, group_timeout=30)
    assert "state of sync()" not in capfd.readouterr().err


def gradients_at_any_line(rank):
    """Rank 0 resumes from each line, and rank 1 from the last."""
    method = "bsp|topk:ratio=0.25+ef"
    run = Run(method).train(1, INTERRUPTED - 1)
    run.backward(INTERRUPTED)
    saves = saves_in(run.optimizer.step, run.save)
    run.owner.close()
    owed = -(INTERRUPTED - 1) * (RAMP + RAMP.roll(100)).repeat(2) / 2
    results = []
    for index in range(of_all_ranks(len(saves))[0]):
        run = Run(method).load(saves[-1 if rank.rank else index])
        run.train(INTERRUPTED + 1, 3 * END).owner.close()
        assert torch.equal(*of_all_ranks(run.weights()))
        results.append(torch.equal(run.weights(), owed))
    # Before the exchange, rank 0's residuals are not those that belong to rank 1's weights.
    assert not results[0] and all(results[results.index(True) :]) and sum(results) > 2


def test_half_updated_weights_become_equal_again_where_gradients_are_averaged(job):
    job(gradients_at_any_line, environment=ALL_SIZES, group_timeout=30)


def after_a_lost_rank(rank, survivor):
    run = Run("muloco:steps=2,memory=0.5|topk:ratio=0.25+ef").train(1, INTERRUPTED - 1)
    dist.barrier()
    if rank.rank != survivor:
        return run.owner._rounds.parts[0].library.close()
    with pytest.raises(dist.DistBackendError):
        run.train(INTERRUPTED, INTERRUPTED)
    return run.save()


def from_a_failed_round(rank, saves):
    method = "muloco:steps=2,memory=0.5|topk:ratio=0.25+ef"
    run = Run(method).load(saves[rank.rank])
    assert run.owner.statistics()["steps"] == INTERRUPTED
    found = run.train(INTERRUPTED + 1, END).weights()
    torch.testing.assert_close(found, Run(method).train(1, END).weights())


def test_a_round_that_another_rank_has_left_is_made_after_the_resume(job):
    options = {"environment": ALL_SIZES, "group_timeout": 30}
    saves = [job(after_a_lost_rank, survivor, **options)[survivor] for survivor in range(2)]
    job(from_a_failed_round, saves, **options)


def without_common_rounds(_):
    run = Run("adpsgd").train(1, 1)
    with pytest.raises(RuntimeError, match=r"cannot be saved.*call average\(\), save the model"):
        run.save()
    assert saves_in(run.owner.statistics, run.save)
    run.owner.average()


def test_a_method_without_checkpoints_refuses_a_save_unless_a_signal_forces_it(job):
    job(without_common_rounds, group_timeout=30)


def momenta_in(saved):
    return [one["momenta"].tolist() for one in torch.load(io.BytesIO(saved))[1]["tersum"]["0"]]


def demo_at_any_line(rank):
    """Only rank 0 saves, while rank 1 goes as far as it can."""
    run = Run("demo").train(1, 1)
    before = momenta_in(run.save())
    run.backward(2)
    saves = saves_in(run.optimizer.step, run.save) if rank.rank == 0 else run.optimizer.step()
    after = momenta_in(run.save())
    found = run.train(3, END).weights()
    assert torch.equal(found, Run("demo").train(1, END).weights())
    if rank.rank == 0:
        assert len(before) == 2 and before != after
        assert all(momenta_in(one) in (before, after) for one in saves)


def test_demo_keeps_the_momenta_of_all_ranks(job, capfd):
    job(demo_at_any_line, group_timeout=30)
    assert "momenta" not in capfd.readouterr().err
