"""MuLoCo and SparseLoCo in one process, written from the manual's description."""

import copy
import dataclasses
import math

import tersum.torch as tt
import torch
from sync_support import flat, train
from torch import nn


def network(device="cpu", seed=0):
    """Its middle matrix has whole tiles, a strip to their right, and rows below them."""
    torch.manual_seed(seed)
    layers = nn.Linear(12, 140), nn.Tanh(), nn.Linear(140, 150), nn.Tanh(), nn.Linear(150, 4)
    return nn.Sequential(*layers).to(device)


def optimizer_of(model):
    return tt.MuonAdamW(model, 0.01)


def travel_order(shape, side):
    index = torch.arange(math.prod(shape)).view(shape)
    if not side or len(shape) < 2:
        return index.flatten()
    rows, columns = (size // side * side for size in shape)
    corners = [(r, c) for r in range(0, rows, side) for c in range(0, columns, side)]
    pieces = [index[r : r + side, c : c + side] for r, c in corners]
    return torch.cat([one.flatten() for one in (*pieces, index[:rows, columns:], index[rows:])])


def row_sums(rows):
    """Of 64 columns, in the library's order: a rounding that differs would grow in training."""
    while rows.shape[1] > 1:
        left, right = rows.chunk(2, dim=1)
        rows = left + right
    return rows


def four_levels(x):
    blocks = nn.functional.pad(x, (0, -len(x) % 64)).view(-1, 64)
    present = (torch.arange(blocks.numel()) < len(x)).view(-1, 64).float()
    size = blocks.abs()
    is_large = size > (row_sums(size * size) / row_sums(present)).sqrt()
    levels = torch.where(is_large, 3.0, 1.0) * present
    unit = (row_sums(levels * size) / row_sums(levels * levels)).bfloat16().float()
    return torch.where(size > 2 * unit, 3 * unit, unit).copysign(blocks).flatten()[: len(x)]


def largest_of_chunks(x):
    chosen = torch.zeros(len(x), dtype=torch.bool)
    for first in range(0, len(x), 4096):
        chunk = x[first : first + 4096]
        order = chunk.abs().argsort(descending=True, stable=True)
        chosen[first + order[: math.ceil(len(chunk) / 64)]] = True
    is_large = x.abs().double() >= x[chosen].abs().double().mean()
    result = torch.zeros_like(x)
    for kind in range(4):
        members = chosen & (2 * is_large + x.signbit() == kind)
        result[members] = x[members].double().mean().float()
    return result


@dataclasses.dataclass
class Loco:
    code: object
    steps: int = 4
    rate: float = 1.0
    momentum: float = 0.0
    memory: float = 0.95
    tile: int = 0
    senders: bool = False
    delay: int = 0
    fragments: tuple = (("0.", "2.", "4."),)  # the beginnings of each one's names
    dense: tuple = ()
    state: dict = dataclasses.field(default_factory=dict)

    def with_feedback(self, key, x):
        owed = x + self.memory * self.state.get(key, 0)
        sent = self.code(owed)
        self.state[key] = owed - sent
        return sent

    def average(self, name, changes):
        if name in self.dense:
            return sum(changes) / len(changes)
        order = travel_order(changes[0].shape, self.tile)
        sent = [self.with_feedback((name, r), c.flatten()[order]) for r, c in enumerate(changes)]
        senders = sum((one != 0).float() for one in sent).clamp(min=1)
        mean = sum(sent) / (senders if self.senders else len(sent))
        if self.code is four_levels:  # the owners of blocks encode the averages again
            mean = self.with_feedback((name, "owner"), mean)
        return mean[order.argsort()].view(changes[0].shape)

    def follow(self, name, common, own, before, way):
        if self.momentum:
            self.state[name] = self.momentum * self.state.get(name, 0) + way
            way = way + self.momentum * self.state[name]
        common -= self.rate * way
        for x, was in zip(own, before):
            x.copy_(common + (x - was))

    def run(self, ranks, last, device):
        """The ranks' parameters after so many steps."""
        models = [network(device) for _ in range(ranks)]
        optimizers = [optimizer_of(model) for model in models]
        common, flying = copy.deepcopy(models[0].state_dict()), {}
        for step in range(1, last + 1):
            for rank, (model, optimizer) in enumerate(zip(models, optimizers)):
                train(model, optimizer, rank, [step - 1])
            for name in common:
                own = [model.state_dict()[name] for model in models]
                (part,) = (i + 1 for i, one in enumerate(self.fragments) if name.startswith(one))
                if (step - part * self.steps // len(self.fragments)) % self.steps == 0:
                    way = self.average(name, [(common[name] - x).cpu() for x in own]).to(device)
                    flying[name, step + self.delay] = [x.clone() for x in own], way
                if (name, step) in flying:
                    self.follow(name, common[name], own, *flying.pop((name, step)))
        return [flat(model) for model in models]
