"""A program of 9334523 that saves an elastic job inside a delayed sync round."""

import tersum.torch as tt

from .common import TOPK, Net, sgd
from .elastic_state import _train


def inside_a_round(run):
    model = Net()
    optimizer = sgd(model)
    job = tt.elastic(model, optimizer, min_ranks=2)
    tt.sync(model, optimizer, f"local:steps=4,delay=2|{TOPK}")
    return _train(run, job, model, optimizer)
