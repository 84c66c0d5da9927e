"""Saves at random places of a seeded loop, for any front end of PyTorch.

The training must keep its bits, and a resume must lose nothing of the gradients' sum.
"""

import concurrent.futures
import contextlib
import io
import random
import signal

import torch
from torch import nn

SPEC, SIZE, UPDATES = "topk:ratio=0.25+ef", 2048, 8
# b: a pass, n: one that stays local, x: one that is cleared, z: a clearing, s: the step.
BEGINNINGS = "", "", "n", "b", "bb", "xz", "xxz"


class Vector(nn.Module):
    """Its gradient is its input."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(SIZE))

    def forward(self, x):
        return (self.weight * x).sum()


class Net(nn.Module):
    """It calls `pause` in the forward pass, and between the two gradients."""

    def __init__(self):
        super().__init__()
        self.first, self.second = Vector(), Vector()

    def forward(self, x, pause):
        half = self.first(x[0]) * 1
        pause()
        half.register_hook(lambda _: pause())
        return half + self.second(x[1])


class FrontEnd:
    """A new Net with SPEC, and SGD with a rate of 1. A subclass sets `model` and `optimizer`."""

    savers = [0]  # the ranks whose files make up a checkpoint
    beginnings = BEGINNINGS

    def local_pass(self):
        """Returns the context of a pass that is not exchanged."""
        raise NotImplementedError

    def file_for_resume(self, own):
        """Returns what this rank loads, given what it has saved or None. All ranks call it."""
        raise NotImplementedError

    def weights(self):
        """Returns both whole vectors. All ranks call it, between steps."""
        return torch.stack([one.detach().clone() for one in self.model.parameters()])

    def close(self):
        """Ends the compression."""


def gradient(number, rank):
    return torch.rand(2, SIZE, generator=torch.Generator().manual_seed(100 * number + rank))


def in_a_thread(function):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        pool.submit(function).result()


def in_a_handler(function):
    signal.signal(signal.SIGUSR1, lambda signum, frame: function())
    signal.raise_signal(signal.SIGUSR1)


class Loop:
    def __init__(self, front, rank, seed, chance):
        self.front, self.rank, self.chance = front, rank, chance
        self.draw = random.Random(seed)
        self.letters = "".join(self.draw.choice(front.beginnings) + "bsz" for _ in range(UPDATES))
        self.owed = torch.zeros(2, SIZE)  # what the applied updates have not delivered yet
        self.saves = []

    def pause(self):
        if self.draw.random() < self.chance:
            way = self.draw.choice([in_a_thread, in_a_handler, lambda function: function()])
            file = io.BytesIO()
            if self.rank.rank in self.front.savers:
                way(lambda: torch.save(self.front.optimizer.state_dict(), file))
            self.saves.append((file.getvalue() or None, self.owed))

    def backward(self, number):
        loss = self.front.model(gradient(number, self.rank.rank), self.pause)
        self.pause()
        loss.backward()

    def run(self):
        front, total, ranks = self.front, torch.zeros(2, SIZE), range(self.rank.size)
        for number, letter in enumerate(self.letters):
            if letter in "bnx":
                with front.local_pass() if letter == "n" else contextlib.nullcontext():
                    self.backward(number)
                total += sum(gradient(number, one) for one in ranks) / len(ranks) * (letter != "x")
            elif letter == "s":
                front.optimizer.step()
                self.owed = total + front.weights()
            else:
                front.optimizer.zero_grad()
            self.pause()
        weights = front.weights()
        front.close()
        return weights


def delivered_after_resume(front, file):
    front.optimizer.load_state_dict(torch.load(io.BytesIO(front.file_for_resume(file))))
    for _ in range(10):
        front.model(torch.zeros(2, SIZE), lambda: None).backward()
        front.optimizer.step()
        front.optimizer.zero_grad()
    weights = front.weights()
    front.close()
    return -weights


def check(rank, make, seed, chance=0.2):
    """Checks one loop of the FrontEnd that make() returns."""
    right = Loop(make(), rank, seed, chance=0).run()
    loop = Loop(make(), rank, seed, chance)
    assert torch.equal(loop.run(), right), loop.letters
    assert sum(bool(owed.any()) for _, owed in loop.saves) > 2
    for file, owed in loop.saves:
        torch.testing.assert_close(delivered_after_resume(make(), file), owed, rtol=0, atol=1e-4)
