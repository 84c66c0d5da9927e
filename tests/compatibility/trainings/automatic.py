"""Programs of 23f7a59e that know nothing of Tersum, for TERSUM_AUTO."""

import torch
from torch.nn.parallel import DistributedDataParallel as DDP

from . import launched
from .common import Local, Net, checkpoint, sgd, sharded, train, weights_of
from .reducers import _fsdp1, _fsdp2


def rank_0_saves(run):
    return launched.rank_0_saves(run)


def pickled(run):
    return launched.pickled(run)


def pickled_with_its_wrapper(run):
    """It goes on with the DDP of the pickle, which names the hook that this had."""
    path = run.folder / "0.pt"
    model, state = torch.load(path, weights_only=False) if run.resumes else (DDP(Net()), None)
    optimizer = sgd(model)
    if state:
        optimizer.load_state_dict(state)

    def save():
        if run.rank == 0:
            torch.save((model, optimizer.state_dict()), path)

    train(run, model, optimizer, save)
    return weights_of(model)


def _each_rank_saves(run, model):
    optimizer = sgd(model)
    train(run, model, optimizer, checkpoint(run, Local(model), optimizer))
    return weights_of(model)


def fsdp2(run):
    return _each_rank_saves(run, _fsdp2(torch.float32))


def fsdp1(run):
    return _each_rank_saves(run, _fsdp1(torch.float32))


def hsdp(run):
    return _each_rank_saves(run, sharded((2, 2)))
