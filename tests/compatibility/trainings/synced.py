"""Programs that ran under TERSUM_TORCH_SYNC, after the changelog's upgrade step."""

import tersum.torch as tt
import torch
from torch.nn.parallel import DistributedDataParallel as DDP

from .common import TOPK, Net, checkpoint, sgd, train, weights_of


def each_rank_saves(run):
    model = DDP(Net())
    optimizer = sgd(model, 0.5)
    sync = tt.sync(model, optimizer, f"diloco:steps=3,min_bytes=512|{TOPK}")
    checkpoint(run, model, optimizer)
    _, saved_optimizer = torch.load(run.own_file, weights_only=False)
    sync.load_state_dict(saved_optimizer)
    train(run, model, optimizer)
    return weights_of(model)
