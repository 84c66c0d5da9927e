"""Programs of elastic(), which has no saved state."""

import tersum.torch as tt

from .common import STEPS, TOPK, Net, gradient, sgd, weights_of


def _train(job, model, optimizer):
    for batch in job.batches(range(2 * STEPS), batch_size=1, epochs=1, shuffle=False):
        step, rank = divmod(int(batch), 2)
        optimizer.zero_grad()
        model(gradient(rank, step)).backward()
        optimizer.step()
    assert (job.step, job.rank in (0, 1)) == (STEPS, True)
    weights = weights_of(model)
    job.close()
    return weights


def compressed(run):
    model = Net()
    optimizer = sgd(model)
    job = tt.elastic(model, optimizer, min_ranks=2)
    tt.compress(model, TOPK)
    return _train(job, model, optimizer)


def diloco(run):
    model = Net()
    optimizer = sgd(model)
    job = tt.elastic(model, optimizer, min_ranks=2)
    tt.sync(model, optimizer, f"diloco:steps=2,min_bytes=512|{TOPK}")
    return _train(job, model, optimizer)
