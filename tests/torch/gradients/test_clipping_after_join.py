"""Clipping is corrected for residuals again once DDP's join() has ended, and never inside it."""

import contextlib

import pytest
import tersum.torch as tt
import torch
from small_models import Side, mlp, sgd
from tersum.torch._feedback.clipping import Clipping
from torch import nn
from torch.distributed.algorithms.join import Join

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


class Run:
    """A DDP model with error feedback, whose steps say whether their clipping was corrected."""

    def __init__(self, rank):
        self.side, self.corrections = Side(rank), 0
        self.model = self.side.ddp(mlp())
        self.optimizer = sgd(self.model)

    def compress(self):
        clipping = tt.compress(self.model, "preset:tiny")._control.scales._clipping

        def limit(max_norm):
            self.corrections += 1
            return Clipping.limit(clipping, max_norm)

        clipping.limit = limit

    def clip(self):
        before = self.corrections
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.01)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return self.corrections > before

    def steps(self, count):
        corrected = set()
        for step in range(count):
            self.side.loss(self.model, step).backward()
            corrected.add(self.clip())
        return corrected


def epochs(rank):
    run, uneven = Run(rank), 1 + 2 * rank.rank
    with run.model.join():
        pass
    with run.model.join():
        run.compress()  # as the launcher does, in the first forward pass
        assert run.steps(uneven) == {False}
    assert run.steps(2) == {True}

    reused = Join([run.model])
    for _ in range(2):
        with reused:
            assert run.steps(uneven) == {False}
        assert run.steps(1) == {True}

    with run.model.join():
        for step in range(uneven):
            run.side.loss(run.model, step).backward()
    assert not run.clip()  # these gradients are from inside

    with contextlib.suppress(RuntimeError), run.model.join(throw_on_early_termination=True):
        run.steps(uneven)
    assert run.steps(2) == {True}


def test_each_ended_join_gives_the_correction_back(job):
    job(epochs, backend="gloo", device="cpu", group_timeout=60)


def losses(rank):
    found = []
    for joins in False, True:
        run = Run(rank)
        with run.model.join() if joins else contextlib.nullcontext():
            pass
        run.compress()
        assert run.steps(8) == {True}
        found.append(torch.cat([one.detach().flatten() for one in run.model.parameters()]))
    assert torch.equal(*found)


def test_a_join_that_ended_before_compress_changes_nothing(job):
    job(losses, backend="gloo", device="cpu", group_timeout=60)
