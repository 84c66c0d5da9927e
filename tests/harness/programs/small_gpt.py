"""A small language model and its text, for programs that know nothing of Tersum."""

import argparse
import hashlib
import json
import os
from pathlib import Path

import torch
from torch import nn

TEXT = torch.tensor(list(Path(argparse.__file__).read_bytes()[: 64 * 1024]))
TEXT = TEXT.clamp(max=127).view(-1, 16)


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.mix = nn.Linear(width, 3 * width, bias=False)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x):
        query, key, value = self.mix(self.norm(x)).chunk(3, -1)
        scores = query @ key.mT / 16 + torch.full((x.shape[1],) * 2, -1e9).triu(1).to(x)
        x = x + scores.softmax(-1) @ value
        return x + self.down(self.up(x).relu())


class SmallGpt(nn.Module):
    """Returns its loss. Its head shares the embedding's weight."""

    def __init__(self, width=192):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(128, width)
        nn.init.normal_(self.embed.weight, std=0.05)
        self.blocks = nn.Sequential(Block(width), Block(width))
        self.head = nn.Linear(width, 128, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, text):
        logits = self.head(self.blocks(self.embed(text[:, :-1])))
        return nn.functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())


def batch(number, size=2):
    first = (number * int(os.environ["WORLD_SIZE"]) + int(os.environ["RANK"])) * size
    return TEXT[first : first + size]


def write_result(folder, model, **more):
    """A hash of this rank's weights."""
    local = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
    local = [getattr(p, "ds_tensor", p) for p in local]  # of ZeRO 3
    flat = torch.cat([p.detach().cpu().float().flatten() for p in local])
    result = {"hash": hashlib.sha1(flat.numpy().tobytes()).hexdigest(), **more}
    rank = os.environ.get("RANK", os.environ.get("LOCAL_RANK", "0"))
    Path(folder, f"result-{rank}.json").write_text(json.dumps(result))
