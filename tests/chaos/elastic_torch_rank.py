"""A rank of elastic.py with PyTorch: as elastic_rank.py, with its tensors on a device."""

import hashlib
import json
import multiprocessing
import os
import random
import signal
import sys
import threading
import time
from ctypes import CDLL

import tersum.torch
import torch
import torch._dynamo  # optimizers import it, which would take each rank seconds

SAMPLES, BATCH, WIDE = 53, 2, 64
RULES = {"low_rank": "powersgd:rank=2+ef", "changes": "topk:ratio=0.1+ef21", "lossy": "sign+ef"}


class Model(torch.nn.Module):
    """The gradients of `one`, `samples` and `exact` tell who has taken part, and with what."""

    def __init__(self):
        super().__init__()
        self.one = torch.nn.Parameter(torch.randn(1))
        self.samples = torch.nn.Parameter(torch.randn(SAMPLES))
        self.exact = torch.nn.Parameter(torch.randn(WIDE * WIDE))
        for name in ("low_rank", "changes", "lossy"):
            self.register_parameter(name, torch.nn.Parameter(torch.randn(WIDE, WIDE)))
        self.register_buffer("seen", torch.zeros(SAMPLES))

    def forward(self, batch):
        chosen = torch.zeros(SAMPLES).index_fill(0, batch, 1).to(self.one.device)
        known = self.one.sum() + (self.samples * chosen).sum() + self.exact.sum() * int(batch.sum())
        noise = torch.randn(WIDE, WIDE).to(self.one.device)
        lossy = torch.stack([self.low_rank, self.changes, self.lossy])
        return known + (lossy - noise).square().mean()

    def check(self, batch, epoch):
        """Checks the averages of a step, and that no sample is in a pass twice, or missing."""
        shares, exact = self.samples.grad.cpu(), self.exact.grad.cpu()
        counted = shares.nonzero()[:, 0]
        assert abs(self.one.grad.item() - 1) < 1e-5, f"{self.one.grad} is not the average 1"
        assert shares[batch].all()
        assert torch.allclose(shares[counted], shares.max())
        assert torch.allclose(exact, shares.max() * counted.sum()), f"{exact} is not the average"
        seen = self.seen.tolist()
        assert set(seen) <= {epoch, epoch + 1}, f"pass {epoch} has seen its samples {seen} times"


def hash_of(model, optimizer):
    momenta = [optimizer.state[one].get("momentum_buffer") for one in model.parameters()]
    tensors = [*model.state_dict().values(), *(one for one in momenta if one is not None)]
    values = torch.cat([tensor.flatten() for tensor in tensors]).cpu().view(torch.int32)
    return hashlib.sha1(str(values.tolist()).encode()).hexdigest()[:16]


def train(device, join):
    torch.set_num_threads(1)
    torch.manual_seed(os.getpid())
    model = Model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.5)

    def update():
        optimizer.step()
        model.seen += model.samples.grad != 0

    # This often takes so long to copy that the members train on, and the newcomer replays.
    ballast = {"ballast": torch.nn.Linear(2000, 2000)}
    where = {"join": join, "listen": os.environ.get("LISTEN", "")}
    job = tersum.torch.elastic(model, optimizer, state=ballast, update=update, **where)
    tersum.torch.compress(model, "none", RULES)
    told_to_die = threading.Event()
    signal.signal(signal.SIGUSR1, lambda *_: told_to_die.set())
    print(job.address, flush=True)
    for batch in job.batches(range(SAMPLES), BATCH, epochs=10**9):
        step, before = job.step, hash_of(model, optimizer)
        optimizer.zero_grad()
        loss = model(batch)
        if dies := told_to_die.is_set():
            threading.Timer(random.uniform(0, 0.05), os.kill, (os.getpid(), signal.SIGKILL)).start()
        loss.backward()
        update()
        if job.step > step:  # else this rank was refused
            model.check(batch, job.epoch)
            held = [len(os.listdir(f"/proc/self/{kind}")) for kind in ("fd", "task")]
            line = step, job._steps._id, before, hash_of(model, optimizer), job.rank, job.size
            print(json.dumps([*line, time.monotonic(), *held]), flush=True)
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)


class Process:
    """As subprocess.Popen, but forked, because importing PyTorch takes seconds."""

    def __init__(self, device, join, space, *, env, stdout, stderr):
        def main():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.environ.update(env)
            os.dup2(stdout.fileno(), sys.stdout.fileno())
            os.dup2(stderr.fileno(), sys.stderr.fileno())
            if space:
                with open(f"/run/netns/{space}") as namespace:
                    assert CDLL(None).setns(namespace.fileno(), 0) == 0
            train(device, join)

        self._process = multiprocessing.get_context("fork").Process(target=main)
        self._process.start()
        self.kill, self.wait = self._process.kill, self._process.join

    def poll(self):
        return self._process.exitcode

    def send_signal(self, number):
        os.kill(self._process.pid, number)
