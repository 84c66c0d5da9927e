"""A save never waits for a rank that may not come, even in a signal handler."""

import dataclasses
import functools
import os
import signal
import sys

import preemption
import pytest
import tersum
import tersum.torch
import torch
import torch.distributed.checkpoint as dcp
from launching import launch
from preemption import Job, check
from rank_processes import run_ranks
from tersum.torch import _interruptions

pytestmark = pytest.mark.long

HINDERED = preemption.PROGRAM.with_name("hindered.py")
LEAN = "preset:lean"


@pytest.mark.ci(only=["loading-"])
@pytest.mark.parametrize(
    ("job", "has_residuals"),
    [
        (
            Job(trigger="loading", saver="rank 0", status=143, reaches="itself", is_patient=True),
            True,
        ),
        (Job(trigger="waiting", saver="rank 0", unloads=True), None),
        (Job(trigger="gradients", entry="direct", handler="raises", reaches="itself"), True),
        (Job(trigger="waiting", compressor=LEAN, overlap=True), False),
        (Job(trigger="backward", kind="fsdp2", rank=1, copies=True, status=7), True),
    ],
    ids=lambda one: getattr(one, "trigger", ""),
)
def test_a_handler_saves_and_exits_and_the_job_resumes(tmp_path, job, has_residuals):
    """With None, the residuals depend on where the signal finds the other rank."""
    found = check(job, tmp_path).has_residuals
    assert has_residuals in (found, None)


def test_some_moments_inside_our_hooks(tmp_path_factory):
    for job, fraction in preemption.moments(Job(), 2, seed=1):
        job = dataclasses.replace(job, trigger="our lines", unloads=False)
        check(preemption.place(job, fraction), tmp_path_factory.mktemp("moment"))


def test_a_handler_runs_while_the_ranks_connect(tmp_path):
    _, said, is_good = preemption.interrupt(Job(trigger="connecting", is_patient=True), tmp_path)
    assert is_good, said


@pytest.mark.parametrize(
    "setup",
    [
        Job(entry="direct"),
        Job(overlap=True),
        Job(kind="fsdp2"),
        Job(kind="fsdp1", entry="direct"),
        Job(sync="diloco:steps=2", entry="direct"),
    ],
)
def test_all_entries_keep_their_state_between_steps(tmp_path, setup):
    job = dataclasses.replace(setup, trigger="loading", reaches="itself", is_patient=True)
    assert check(job, tmp_path).has_residuals


def test_ranks_of_sync_save_in_different_steps(tmp_path):
    job = Job(sync="diloco:steps=2", entry="direct", trigger="apart", reaches="itself")
    assert check(job, tmp_path).has_residuals


@pytest.mark.parametrize(
    "setup",
    [
        Job(),
        Job(entry="direct", overlap=True),
        Job(kind="fsdp2", weights="delta"),
        Job(kind="fsdp2", entry="direct", compressor=LEAN),
        Job(kind="fsdp1", entry="direct"),
        Job(sync="diloco:steps=2", entry="direct"),
    ],
)
def test_many_moments(tmp_path_factory, setup):
    for job, fraction in preemption.moments(setup, 8, seed=2):
        check(preemption.place(job, fraction), tmp_path_factory.mktemp("moment"))


def ranks_in(optimizer_state):
    (states,) = optimizer_state["tersum"].values()
    return [state["rank"] for state in states]


def test_a_save_gives_up_on_a_silent_rank_and_the_next_one_is_whole(tmp_path):
    output = launch(HINDERED, tmp_path, "stopped", compressor="preset:small").output
    assert output.count(preemption.LACKS) == 1
    assert "rank 1 does not answer" in output
    assert ranks_in(torch.load(tmp_path / "without.pt")) == [0]
    assert ranks_in(torch.load(tmp_path / "with.pt")) == [0, 1]


def test_a_slow_link_may_take_longer_than_a_silent_rank(tmp_path):
    """A megabyte of residuals needs 8 s, and the program gives a silent rank 3 s."""
    link = {"transport": "tcp", "rate_limit": "1mbit"}
    output = launch(HINDERED, tmp_path, "slow", compressor="preset:small", **link).output
    assert preemption.LACKS not in output
    assert ranks_in(torch.load(tmp_path / "with.pt")) == [0, 1]


def test_a_rank_that_has_ended_does_not_hold_up_rank_0s_next_step(tmp_path):
    """Only rank 1 sees its flag. Rank 0 saves when its next step has failed."""
    job = Job(trigger="gradients", rank=1, reaches="itself", handler="flags", is_patient=True)
    _, said, is_good = preemption.interrupt(job, tmp_path)
    assert is_good, said
    assert ranks_in(torch.load(tmp_path / "saved-0.pt")["optimizer"]) in ([], [0])


def _save_inside_backward(rank, folder):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(96, 96))
    reducer = tersum.torch.compress(model, "preset:small")
    model(torch.randn(8, 96)).sum().backward()
    states = [reducer.state_dict()]
    output = model(torch.randn(8, 96))
    output.register_hook(lambda _: states.append(reducer.state_dict()))
    output.sum().backward()
    dcp.save({"tersum": states[rank.rank]}, checkpoint_id=folder)  # only rank 1 lacks residuals
    dcp.load({"tersum": reducer}, checkpoint_id=folder)
    (parts,) = reducer.state_dict()["exchange"].values()
    residuals = tersum.torch._gradients.saved_bytes.residuals_in(parts[""])
    model(torch.randn(8, 96)).sum().backward()
    return [bool(one.any()) for one in residuals.values()]


def test_all_ranks_drop_their_residuals_if_a_distributed_checkpoint_lacks_some(tmp_path, capfd):
    for has_values in run_ranks(_save_inside_backward, tmp_path, backend="gloo", hosts="ab"):
        assert has_values and not any(has_values)
    assert capfd.readouterr().err.count("the run resumes without the residuals") == 1


class _Handlers:
    """Notes in each of the usual kinds of handlers whether a save would know of the signal."""

    def __init__(self):
        self.seen = []

    def __call__(self, a, b):
        self.seen.append(_interruptions.is_urgent())

    def with_any(self, *_):
        self.seen.append(_interruptions.is_urgent())

    def forgetful(self, signum, frame):
        del signum, frame
        self.seen.append(_interruptions.is_urgent())

    def once(self, signum, frame):
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        self.seen.append(_interruptions.is_urgent())


def test_a_handler_is_told_from_a_plain_call():
    one, before = _Handlers(), signal.getsignal(signal.SIGUSR1)
    handlers = (
        one,
        one.with_any,
        one.forgetful,
        one.once,
        functools.partial(_Handlers.__call__, one),
    )
    try:
        for handler in handlers:
            signal.signal(signal.SIGUSR1, handler)
            os.kill(os.getpid(), signal.SIGUSR1)
        one(signal.SIGUSR1, None)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert one.seen == [True] * len(handlers) + [False]


def test_freeing_a_work_runs_no_bytecode_in_which_an_exit_would_be_ignored():
    with tersum.Communicator(rank=0, size=1) as communicator:
        work, calls = communicator.all_reduce(torch.ones(1), async_op=True), []
        work.wait()
        tersum._work._unfinished._works.clear()
        work._free = functools.partial(calls.append, work._free)
        before = sys.gettrace()
        sys.settrace(lambda *arguments: calls.append(arguments))
        del work
        sys.settrace(before)
        (free,) = calls
        free()
