"""A user's task for tersum-compare: dropout, batches that are dictionaries, and two layers."""

import torch
from torch import nn


def model():
    layers = nn.Linear(64, 64), nn.Tanh(), nn.Dropout(0.1), nn.Linear(64, 64)
    return nn.Sequential(nn.Embedding(32, 64), *layers, nn.Linear(64, 32))


def batch(generator):
    tokens = torch.randint(32, (16,), generator=generator)
    return {"tokens": tokens, "following": (5 * tokens + 3) % 32}


def held_out(split):
    tokens = torch.arange(32) if split == "test" else torch.arange(16)
    return [{"tokens": some, "following": (5 * some + 3) % 32} for some in tokens.split(8)]


def loss(model, batch):
    return nn.functional.cross_entropy(model(batch["tokens"]), batch["following"])
