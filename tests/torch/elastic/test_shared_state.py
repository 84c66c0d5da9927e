"""The state that members send, hash and replay, the library's job below it, and SIGTERM."""

import concurrent.futures
import signal
import threading
import time
from array import array

import pytest
import tersum
import torch
from members import run
from tersum._elastic import ElasticJob
from tersum._elastic.assigner import Assigner
from tersum.torch._elastic.member import Member
from tersum.torch._elastic.replay import Replay
from tersum.torch._elastic.signals import Signals, on_temporary_thread
from tersum.torch._elastic.state import Progress, State
from torch import nn
from torch.optim import lr_scheduler


def made(value=0.0):
    """Each of the model's two parameters has an optimizer of its own."""
    model, other, method = (nn.BatchNorm1d(1) for _ in range(3))
    for one in model, other, method:
        nn.init.constant_(one.weight, value)
    optimizers = [torch.optim.SGD([p], n + value) for n, p in enumerate(model.parameters(), 1)]
    state = State(Member(model), optimizers, {"other": other})
    state.method_state["method"] = method
    return state


def saved(state):
    size, write = state.save()
    write(memory := memoryview(bytearray(size)))
    return memory


def sent_and_loaded(_):
    sender, state = made(5.0), made()
    sender.progress = Progress(step=5, call=2, last_step=9, accumulated=1, order=(4, True, 0))
    sender.assigner, sender.held = Assigner([(2, 4)]), {"bias": torch.tensor([3.0])}
    sender.model.weight.grad, state.model.bias.grad = torch.tensor([7.0]), torch.ones(1)
    state.load(saved(sender))
    assert (state.progress, state.assigner.left) == (sender.progress, [(2, 4)])
    modules = state.model, state.others["other"], state.method_state["method"]
    assert [one.weight.item() for one in modules] == [5, 5, 5] and state.held["bias"] == 3
    assert [one.param_groups[0]["lr"] for one in state.optimizers] == [6, 7]
    assert state.model.weight.grad == 7 and state.model.bias.grad is None

    sender.progress.accumulated = 0
    for step, calls, last_step, is_ahead in [
        (5, 1, 0, True),
        (5, 2, 0, False),
        (5, 2, 5, True),
        (5, 3, 6, False),
        (9, 2, 9, False),
    ]:
        sender.progress.step, state.calls, state.last_step = step, calls, last_step
        state.load(memory := saved(sender))
        sent, memory[:] = bytes(memory), bytes(len(memory))
        assert state.deferred == (sent if is_ahead else None), (step, calls, last_step)
    assert state.model.weight.grad is None

    for optimizers, others in (state.optimizers[:1], state.others), (state.optimizers, {}):
        with pytest.raises(ValueError, match=r"has 2 optimizers and .* \['other'\], but"):
            State(state.member, optimizers, others).load(saved(sender))


@pytest.mark.long
def test_a_newcomer_gets_all_state_and_keeps_a_copy_if_the_job_is_in_a_later_loop(job):
    run(job, sent_and_loaded, members=1, ranks=1)


def found_and_replayed(_):
    state, foreign = made(), lr_scheduler.StepLR(made().optimizers[0], 1)
    first, second = state.optimizers
    chain = lr_scheduler.ChainedScheduler([lr_scheduler.ExponentialLR(second, 0.5)])
    plateau, per_epoch = lr_scheduler.ReduceLROnPlateau(first), lr_scheduler.StepLR(first, 1)
    scalers = [torch.amp.GradScaler("cpu", enabled=is_on) for is_on in (False, True)]
    state.others = {"named": per_epoch, "off": scalers[0]}
    state.find_objects()
    found = {"ChainedScheduler of optimizer 1": chain, "ReduceLROnPlateau of optimizer 0": plateau}
    assert state.others == {
        "named": per_epoch,
        "off": scalers[0],
        "GradScaler": scalers[1],
        **found,
    }
    assert state.scaler is scalers[1] and foreign not in state.others.values()

    scalers.append(torch.amp.GradScaler("cpu"))
    state = made()
    first, second = state.optimizers
    per_batch, per_epoch = (lr_scheduler.ExponentialLR(one, 0.5) for one in (second, first))
    plateau = lr_scheduler.ReduceLROnPlateau(first)
    state.find_objects()
    assert state.scaler is None
    replay = Replay(state, None)
    with replay.watch_batch():
        second.step()
        per_batch.step()
        plateau.step(1.0)
    state.model.weight.grad, state.model.bias.grad = torch.tensor([3.0]), torch.tensor([5.0])
    replay.update()
    assert (state.model.weight.item(), state.model.bias.item()) == (-3, -5)
    assert [one.last_epoch for one in (per_batch, per_epoch, plateau)] == [2, 0, 1]

    state = made()
    twins = [lr_scheduler.StepLR(state.optimizers[1], size) for size in (1, 2)]
    with pytest.raises(ValueError, match="more than one StepLR of optimizer 1"):
        state.find_objects()
    state.others = {"twin": twins[0]}
    state.find_objects()
    assert state.others["StepLR of optimizer 1"] is twins[1]


@pytest.mark.long
def test_schedulers_and_the_one_scaler_are_found_and_only_those_of_a_batch_replayed(job):
    run(job, found_and_replayed, members=1, ranks=1)


def hashed(_):
    def after(change):
        state = made()
        change(state)
        return Replay(state, None).hash()

    return [
        after(lambda state: None),
        after(lambda state: state.model.running_mean.add_(1)),
        after(lambda state: state.others["other"].running_mean.add_(1)),
        after(lambda state: state.model.bias.data.add_(1)),
        after(lambda state: state.others["other"].bias.data.add_(1)),
        after(lambda state: state.method_state["method"].bias.data.add_(1)),
        after(lambda state: state.optimizers[1].param_groups[0].update(lr=0.5)),
        after(lambda state: state.held.update(bias=torch.ones(1))),
        after(lambda state: state.held.update(weight=torch.ones(1))),
    ]


@pytest.mark.long
def test_the_hash_covers_all_that_an_update_changes_but_no_buffer(job):
    (hashes,) = run(job, hashed, members=1, ranks=1)
    assert len(set(hashes[:3])) == 1 and len(set(hashes[2:])) == 7


def in_the_library(host):
    def write(memory):
        memory[:] = b"state"

    with pytest.raises(tersum.InvalidArgument, match="min_ranks is 0"):
        ElasticJob(None, None, min_ranks=0)
    where, loaded = {"join" if host.index else "listen": f"127.0.0.1:{next(host.ports)}"}, []
    job = ElasticJob(lambda: (5, write), lambda m: loaded.append(bytes(m)), min_ranks=2, **where)
    shapes = dict.fromkeys(["top", "ruled", "(own)"], ((2, 1024), 0))
    assert job.add_exchange({"unused": ((1,), 0)}) == 0 and not job.has_state
    assert job.add_exchange(shapes, "topk:k=1+ef", "ruled=none") == 1 and job.has_state
    results = []
    for number, start in enumerate([[8, 1 + 2 * host.index], [0, 0]]):
        begun = job.begin_step()
        assert (begun.number, begun.members.index(begun.id)) == (number, host.index)
        assert job.finished_step() is None
        gradients = [array("f", start + [0] * 2046) for _ in shapes]
        for index, one in enumerate(gradients):
            job.submit(1, index, one.buffer_info()[0])
        assert job.finish_step() == job.finished_step() == begun
        results.append([list(one[:2]) for one in gradients])
        job.scale_residuals(1, 3)
    assert results == [[[8, 0], [8, 2], [8, 2]], [[0, 6], [0, 0], [0, 0]]]
    assert sorted(job.gather(b"a\0" * (1 + host.index))) == [b"a\0", b"a\0a\0"]
    assert job.statistics()["steps"] == 2 and loaded == [b"state"] * host.index
    job.leave()


@pytest.mark.long
def test_the_job_of_the_library_compresses_only_what_it_should(job):
    run(job, in_the_library, ranks=1)


def with_a_failing_callback(host):
    def load(_):
        raise KeyError("the program's own")

    first, second = (f"127.0.0.1:{next(host.ports)}" for _ in range(2))
    founder, newcomer = (
        ElasticJob(lambda: (1, lambda _: None), load, min_ranks=2, **where)
        for where in ({"listen": first}, {"listen": second, "join": first})
    )
    assert newcomer.address == second
    for one in founder, newcomer:
        one.add_exchange({"(one)": ((1,), 0)})
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        pool.submit(founder.begin_step)
        try:
            with pytest.raises(KeyError, match="the program's own"):
                newcomer.begin_step()
        finally:
            founder.abort()


@pytest.mark.long
def test_the_exception_of_a_callback_reaches_the_caller(job):
    run(job, with_a_failing_callback, members=1, ranks=1)


def signalled(_):
    is_aborted = threading.Event()
    signals = Signals(is_aborted.set)
    for own in signal.SIG_IGN, signal.SIG_DFL:
        other = Signals(is_aborted.set)
        signal.signal(signal.SIGTERM, own)
        other.listen()
        assert (signal.getsignal(signal.SIGTERM) == own) == (own == signal.SIG_IGN)
        other.restore()
        assert signal.getsignal(signal.SIGTERM) == own
    current = on_temporary_thread(threading.current_thread)
    outer, inner = signals.wait(lambda: (threading.current_thread(), current()))
    assert current() is threading.main_thread() is not outer and not inner.is_alive()

    signals._terminated_at = time.monotonic() - 60
    assert signals.wait(lambda: is_aborted.wait(0.25)) is False
    with pytest.raises(SystemExit, match="143"):
        signals.wait(lambda: is_aborted.wait(20), may_give_up=True)
    assert is_aborted.is_set()


@pytest.mark.long
def test_the_handler_of_the_program_stays_and_only_a_wait_for_a_step_is_given_up(job):
    run(job, signalled, members=1, ranks=1)
