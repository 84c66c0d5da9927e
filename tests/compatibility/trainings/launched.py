"""Programs that know nothing of Tersum, for the launcher."""

import torch
from torch.nn.parallel import DistributedDataParallel as DDP

from .common import Local, Net, checkpoint, new_scaler, sgd, sharded, train, weights_of


def each_rank_saves(run):
    model = DDP(Net())
    optimizer = sgd(model, 0.5)
    train(run, model, optimizer, checkpoint(run, model, optimizer))
    return weights_of(model)


def rank_0_saves(run):
    model = DDP(Net())
    optimizer = sgd(model, 0.5)
    train(run, model, optimizer, checkpoint(run, model, optimizer, by_rank_0=True))
    return weights_of(model)


def clipped(run):
    model = DDP(Net())
    optimizer = sgd(model)
    train(run, model, optimizer, checkpoint(run, model, optimizer, by_rank_0=True), clip=True)
    return weights_of(model)


def scaled_and_clipped(run):
    model, scaler = DDP(Net()), new_scaler()
    optimizer = sgd(model)
    save = checkpoint(run, model, optimizer, scaler, by_rank_0=True)
    train(run, model, optimizer, save, scaler, clip=True)
    return weights_of(model)


def pickled(run):
    path = run.folder / "0.pt"
    model, state = torch.load(path, weights_only=False) if run.resumes else (DDP(Net()), {})
    model = DDP(model.module) if state else model
    optimizer = sgd(model)
    if state:
        optimizer.load_state_dict(state)

    def save():
        if run.rank == 0:
            torch.save((model, optimizer.state_dict()), path)

    train(run, model, optimizer, save)
    return weights_of(model)


def fsdp2_clipped(run):
    model = sharded((2,))
    optimizer = sgd(model)
    train(run, model, optimizer, checkpoint(run, Local(model), optimizer), clip=True)
    return weights_of(model)
