"""An interrupt during TERSUM_AUTO's decision reaches the program, and leaves nothing running."""

import importlib
import os
import random
import signal
import subprocess
import sys
import threading

import pytest
import torch
import torch.distributed as dist
from ports import free_port
from unchanged import LEAN, SLOW, TAKEN, batch, run, train, wrapped

pytestmark = pytest.mark.long

# The signal comes in the first call of one of these functions.
MOMENTS = {
    "survey": ("_attach.kinds", "Kind", "sizes"),
    "link": ("_link", "", "measure"),
    "weights": ("_trial.tersum", "TersumSide", "_try_weights"),
    "backend": ("_trial.backend", "BackendSide", "_time"),
    "setup": ("_weights.delta", "Deltas", "keeps_most"),
}


class Preempted(RuntimeError):
    pass


def preempt(number, frame):
    dist.barrier()  # It would meet a call of the trial, if that were still using the backend.
    raise Preempted


def interrupt_at(moment, kind):
    module, owner, name = MOMENTS[moment]
    module = importlib.import_module(f"tersum.torch.{module}")
    owner = getattr(module, owner, module)
    original = getattr(owner, name)

    def send(*arguments, **keywords):
        setattr(owner, name, original)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        return original(*arguments, **keywords)

    setattr(owner, name, send)
    signal.signal(signal.SIGINT, preempt if kind is Preempted else signal.default_int_handler)


def interrupted(rank, moment, kind):
    interrupt_at(moment, kind)
    with pytest.raises(kind):
        train(wrapped("fsdp2"))
    assert "tersum-trial" not in [one.name for one in threading.enumerate()]
    dist.all_reduce(total := torch.ones(1))
    assert total == 2
    train(wrapped("ddp"), range(1))


@pytest.mark.ci(only=["weights-KeyboardInterrupt"])
@pytest.mark.parametrize("kind", [KeyboardInterrupt, Preempted])
@pytest.mark.parametrize("moment", MOMENTS)
def test_the_program_gets_its_exception_and_can_go_on(moment, kind):
    said = run(interrupted, moment, kind, auto=LEAN).said
    assert said.count(TAKEN) == 1 and "leaves" not in said


def signalled_at_the_start(rank):
    from tersum.torch._trial.threads import Worker

    order, signalled, start = [], threading.Event(), threading.Thread.start

    def start_slowly(thread):
        start(thread)
        signalled.wait(0.2)  # An action that begins too early gets its time here.

    def action():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        signalled.set()
        threading.Event().wait(0.1)
        order.append("action")

    signal.signal(signal.SIGINT, lambda *_: order.append("handler"))
    threading.Thread.start = start_slowly
    Worker(action, torch.device("cpu")).run_to_end()
    threading.Thread.start = start
    assert order == ["action", "handler"]


def test_a_handler_waits_for_the_trial_even_if_its_thread_is_quick():
    run(signalled_at_the_start, auto=LEAN)


def interrupted_while_scoring(rank):
    interrupt_at("link", KeyboardInterrupt)
    model = wrapped("fsdp2")
    with torch.no_grad():
        first = model(batch(0))
        with pytest.raises(KeyboardInterrupt):
            model(batch(0))
        assert all(torch.equal(model(batch(0)), first) for _ in range(3))


def test_an_interrupted_decision_on_weights_is_not_repeated():
    said = run(interrupted_while_scoring, auto=LEAN).said
    assert TAKEN not in said and "the weight all-gathers of" not in said
    assert "not counted" in said


BUSY_GPU = """
import signal, threading, torch
from tersum.torch import _trial
gpu = torch.futures.Future()

def synchronize(device):
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    gpu.wait()
    print("the thread has left PyTorch", flush=True)

signal.signal(signal.SIGINT, signal.default_int_handler)
torch.accelerator.synchronize = synchronize
try:
    _trial._stays_busy(torch.device("meta"), 60)
finally:
    stream = threading.Timer(1, gpu.set_result, [None])
    stream.daemon = True
    stream.start()
"""


def test_a_thread_that_waits_for_a_busy_gpu_ends_before_the_interpreter():
    done = subprocess.run([sys.executable, "-c", BUSY_GPU], capture_output=True, text=True)
    assert done.returncode == -signal.SIGINT and "has left PyTorch" in done.stdout, done.stderr


PROGRAM = """
import os, signal, sys, threading, torch, unchanged
signal.signal(signal.SIGINT, signal.default_int_handler)
torch.distributed.init_process_group("gloo")
model = unchanged.wrapped("fsdp2")
optimizer = torch.optim.SGD(model.parameters(), 0.1)
torch.distributed.barrier()
threading.Timer(float(sys.argv[1]), os.kill, (os.getpid(), signal.SIGINT)).start()
unchanged.train(model, range(10**6), optimizer)
"""


@pytest.mark.parametrize("seed", range(8))
def test_each_process_ends_by_its_interrupt(seed):
    variables = {**os.environ, "TERSUM_AUTO": LEAN, "TERSUM_EMULATE": SLOW, "WORLD_SIZE": "2"}
    variables.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))
    variables.update(PYTHONPATH=os.pathsep.join(sys.path))
    command = [sys.executable, "-c", PROGRAM, str(random.Random(seed).uniform(0, 1.5))]
    ranks = [
        subprocess.Popen(command, env={**variables, "RANK": rank, "TERSUM_HOST_ID": rank})
        for rank in "01"
    ]
    try:  # A rank that waits in Gloo for one that has ended may get Gloo's error first.
        assert {one.wait(120) for one in ranks} <= {-signal.SIGINT, 1}
    finally:
        for one in ranks:
            one.kill()
