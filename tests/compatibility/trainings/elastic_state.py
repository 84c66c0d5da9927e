"""Programs of elastic() that save job.state_dict() in the middle of their second pass."""

import random

import tersum.torch as tt
import torch
from torch import nn

from .common import LIMIT, MIDDLE, TOPK, Local, Net, checkpoint, gradient, sgd, sharded, weights_of


def _train(run, job, model, optimizer, every=1):
    """Its weights also depend on the random generators, and on the order of the samples."""
    random.seed(run.rank + 2 * run.resumes)
    torch.manual_seed(run.rank + 2 * run.resumes)
    save = checkpoint(run, Local(model), job)
    assert (job.step, job.epoch) == ((MIDDLE, 1) if run.resumes else (0, 0))
    for batch in job.batches(range(8), batch_size=1, epochs=3):
        factor = (random.randrange(1, 9) + int(torch.randint(8, ()))) / 8
        step = job.step
        model(factor * gradient(int(batch), step)).backward()
        if (step + 1) % every == 0:
            nn.utils.clip_grad_norm_(model.parameters(), LIMIT)
            optimizer.step()
            optimizer.zero_grad()
        if job.step == MIDDLE:
            save()
    assert job.step == 12
    weights = weights_of(model)
    job.close()
    return weights


def residuals(run):
    model = Net()
    optimizer = sgd(model)
    job = tt.elastic(model, optimizer, min_ranks=2)
    tt.compress(model, TOPK)
    return _train(run, job, model, optimizer)


def between_rounds(run):
    model = Net()
    optimizer = sgd(model)
    job = tt.elastic(model, optimizer, min_ranks=2)
    tt.sync(model, optimizer, f"diloco:steps=3,min_bytes=512|{TOPK}")
    return _train(run, job, model, optimizer)


def shards_that_accumulate(run):
    """Both ranks are one member."""
    model = sharded((2,))
    optimizer = sgd(model)
    job = tt.elastic(model, optimizer)
    tt.compress(model, TOPK)
    return _train(run, job, model, optimizer, every=2)
