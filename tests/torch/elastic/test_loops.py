"""Loops as people write them, while members come and go."""

import collections
import fractions
import json
import os
import signal
import subprocess
import sys
import time

import numpy as np
import pytest
import tersum.torch as tt
import torch
from members import SAMPLES, Host, loss_of, run, sgd, shards, step
from tersum._paths import program
from torch.utils.data import get_worker_info

pytestmark = pytest.mark.long

RATE = 0.002
RATES = RATE * np.cos(np.arange(10_000) / 10_000)


def late(host, folder):
    """The last member comes when the first has made some steps."""
    while host.index == host.members - 1 and not (folder / "gate").exists():
        time.sleep(0.02)


def open_gate(folder, job, members):
    if job.step > 2 and job.members < members:
        (folder / "gate").touch()
        time.sleep(0.02)


class Window:
    def __init__(self):
        self.rates = np.zeros(3, np.float32)

    def state_dict(self):
        return {"rates": self.rates, "first": self.rates[0]}

    def load_state_dict(self, state):
        assert (type(state["first"]), state["rates"].dtype) == (np.float32, np.float32)
        self.rates = state["rates"]


def rate_from_numpy(host, folder):
    model, window = host.model("plain"), Window()
    optimizer, scaler = sgd(model, RATE), torch.amp.GradScaler(host.device.type, growth_interval=2)
    late(host, folder)

    def update():
        optimizer.param_groups[0]["lr"] = window.rates[job.step % 3] = RATES[job.step]
        scaler.step(optimizer)
        scaler.update()

    job = host.elastic(model, optimizer, min_ranks=1, state={"window": window}, update=update)
    tt.compress(model, "topk:ratio=0.2+ef", clip=1)
    together = 0
    for indices in job.batches(range(9), 1, epochs=10_000):  # the last step has one sample
        optimizer.zero_grad()
        scaler.scale(loss_of(model, indices)).backward()
        update()
        open_gate(folder, job, 2)
        together += job.size == 2
        if together and not (folder / "end").exists() and job.rank == 1:
            (folder / "new").write_text(str(job.epoch + 3))
            (folder / "new").rename(folder / "end")
        if (folder / "end").exists() and job.epoch == int((folder / "end").read_text()):
            break
    job.close()
    return shards(model), type(optimizer.param_groups[0]["lr"]), window.rates, scaler.get_scale()


def test_numpy_and_a_scaler_reach_a_newcomer(job, tmp_path):
    first, second = run(job, rate_from_numpy, tmp_path, ranks=1)
    assert torch.equal(first[0], second[0]) and (first[2] == second[2]).all()
    assert first[1] is second[1] is np.float64 and first[3] == second[3]


def unloadable(host):
    for when in 0, 1:
        model = host.model("plain")
        optimizer = sgd(model, RATE)
        job = host.elastic(model, optimizer)
        optimizer.param_groups[0]["share"] = fractions.Fraction(1, 3) if when == 0 else 0
        with pytest.raises(ValueError, match="state of the optimizer SGD"):
            for _ in job.steps(5):
                optimizer.param_groups[0]["share"] = fractions.Fraction(1, 3)
                step(model, optimizer, [0])
        assert job.step == when
        job.close()


def test_what_no_newcomer_could_load_is_refused_at_the_start(job):
    run(job, unloadable, members=1, ranks=1)


def accumulating(host, folder, is_silent):
    """It counts its batches itself. The second member dies between two updates."""
    model = host.model("plain")
    optimizer = sgd(model, RATE)
    late(host, folder)
    job = host.elastic(model, optimizer, min_ranks=1)
    log, together = [], 0
    for count, indices in enumerate(job.batches(range(6000), 1, shuffle=False), 1):
        number, is_due = job.step, count % 3 == 0
        together += job.size == 2
        if host.index == 1 and together == 8:
            (folder / "log").write_text(json.dumps(log))
            os.kill(os.getpid(), signal.SIGKILL)
        with job.no_sync() if is_silent and not is_due else torch.enable_grad():
            loss_of(model, indices % SAMPLES).backward()
        log.append([number, int(indices)])
        if is_due:
            optimizer.step()
            optimizer.zero_grad()
        open_gate(folder, job, 2 * (not together))
        if is_due and together and job.size == 1:
            break
    job.close()
    return shards(model), log


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_loop_may_accumulate_over_batches(job, tmp_path, is_silent):
    (result, log), _ = run(job, accumulating, tmp_path, is_silent, ranks=1, may_die=[1])
    log += json.loads((tmp_path / "log").read_text())[: 6 if is_silent else 7]
    samples = [sample for _, sample in log]
    assert sorted(samples) == list(range(len(samples)))
    model = Host.model(collections.namedtuple("Cpu", "device")("cpu"), "plain")
    optimizer = sgd(model, RATE)
    for number in range(max(log)[0] + 1):
        loss_of(model, [sample % SAMPLES for at, sample in log if at == number]).backward()
        if number % 3 == 2:
            optimizer.step()
            optimizer.zero_grad()
    torch.testing.assert_close(result, shards(model), atol=1e-4, rtol=1e-4)


class Noisy:
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return index, get_worker_info().id, torch.rand(()) + np.random.rand()


def loading(host, folder):
    model = host.model("plain")
    optimizer = sgd(model, RATE)
    late(host, folder)
    job, log, together = host.elastic(model, optimizer, min_ranks=1), [], 0
    options = {"num_workers": 2, "pin_memory": host.device.type == "cuda"}
    options["multiprocessing_context"] = "fork"
    for indices, workers, noise in job.batches(Noisy(), 2, epochs=10_000, **options):
        together += job.size == 2
        if host.index == 1 and together == 5:
            (folder / "log").write_text(json.dumps(log))
            os.kill(os.getpid(), signal.SIGKILL)
        step(model, optimizer, indices)
        log += zip([job.epoch] * 2, indices.tolist(), workers.tolist(), noise.tolist())
        open_gate(folder, job, 2 * (not together))
        if together and job.size == 1 and job.epoch > log[-3][0]:
            break
    job.close()
    return log


def test_workers_load_each_sample_once(job, tmp_path):
    environment = {"TERSUM_HEARTBEAT_TIMEOUT_MS": "600000", "TERSUM_STATUS_PORT": "0"}
    log, _ = run(job, loading, tmp_path, ranks=1, may_die=[1], environment=environment)
    log += json.loads((tmp_path / "log").read_text())
    last = max(entry[0] for entry in log)
    visits = collections.Counter((entry[0], entry[1]) for entry in log if entry[0] < last)
    assert visits == {(epoch, i): 1 for epoch in range(last) for i in range(SAMPLES)}
    assert {entry[2] for entry in log} == {0, 1}
    assert len({entry[3] for entry in log}) == len(log)


def streaming(host, folder, method):
    """In phases, with a change of the rate between them."""
    model = host.model("plain")
    optimizer = sgd(model, RATE)
    late(host, folder)
    job = host.elastic(model, optimizer, min_ranks=1)
    rounds = method and tt.sync(model, optimizer, method)
    for total in range(4, 100_000, 4):
        for number in job.steps(total):
            assert number == job.step < total
            step(model, optimizer, [(number + job.rank) % SAMPLES])
            open_gate(folder, job, 2)
            if job.rank == 1 and not (folder / "end").exists():
                (folder / "new").write_text(str(total + 8))
                (folder / "new").rename(folder / "end")
        optimizer.param_groups[0]["lr"] *= 0.99
        if rounds and total == 4:
            rounds.set_steps(2)
        if (folder / "end").exists() and total == int((folder / "end").read_text()):
            break
    job.close()
    return shards(model), job.step, optimizer.param_groups[0]["lr"]


@pytest.mark.parametrize("method", ["", "diloco:steps=4"])
def test_a_loop_over_steps_takes_newcomers(job, tmp_path, method):
    first, second = run(job, streaming, tmp_path, method, ranks=1)
    assert torch.equal(first[0], second[0]) and first[1:] == second[1:]


PREEMPTED = """
import os, sys, time, torch, tersum.torch

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = tersum.torch.elastic(model, optimizer)
try:
    for batch in job.batches(torch.randn(1000, 4), batch_size=2, num_workers=1):
        model(batch).sum().backward()
        if job.step == 2:
            print("training", flush=True)
            while not os.path.exists(sys.argv[1]):  # or a worker might end before its signal
                time.sleep(0.05)
        time.sleep(0.3)
        optimizer.step()
except SystemExit:
    print("left in order", flush=True)
    raise
"""


def test_sigterm_to_every_process_is_one_request(tmp_path):
    from test_hosts import family

    command = [program("tersum-run"), "-n", "1", "--elastic", "--", sys.executable, "-c", PREEMPTED]
    sent = tmp_path / "sent"
    with subprocess.Popen([*command, sent], stdout=subprocess.PIPE, text=True) as launcher:
        next(line for line in launcher.stdout if "training" in line)
        try:
            for pid in family(launcher.pid):
                os.kill(pid, signal.SIGTERM)
                time.sleep(0.005)
        finally:
            sent.touch()
        assert "left in order" in launcher.stdout.read()
