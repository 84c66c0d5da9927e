"""A model with awkward shapes, and DeMo's mathematics in one process and in double precision."""

import math

import torch
from torch import nn


class Model(nn.Module):
    def __init__(self, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.table = nn.Embedding(131, 70)
        self.convolution = nn.Conv2d(1, 3, 3, padding=1)
        self.hidden, self.output = nn.Linear(70, 64), nn.Linear(64, 5)
        self.scale, self.empty = nn.Parameter(torch.tensor(1.5)), nn.Parameter(torch.empty(0, 4))
        self.register_buffer("shift", torch.randn(5))

    def forward(self, tokens):
        x = self.convolution(self.table(tokens)[None]).mean(0)
        x = self.output(self.hidden(x).tanh()) * self.scale + self.shift + self.empty.sum()
        return (x.float() - tokens[:, None] % 3).square().mean()


def batch(rank, step):
    generator = torch.Generator().manual_seed(1000 * step + rank.rank)
    return torch.randint(131, (24,), generator=generator).to(rank.device)


def train(model, optimizer, rank, steps):
    for step in steps:
        optimizer.zero_grad()
        model(batch(rank, step)).backward()
        optimizer.step()


def weights(model):
    return torch.cat([p.detach().cpu().flatten().double() for p in model.parameters()])


def drawn_gradient(shape, rank, step):
    generator = torch.Generator().manual_seed(1000 * step + 10 * math.prod(shape) + rank)
    return torch.randn(shape, generator=generator)


def _dct(size):
    n = torch.arange(size, dtype=torch.float64)
    waves = torch.cos(math.pi / size * n[:, None] * (n[None] + 0.5))
    waves[waves.abs() < 1e-12] = 0  # the cosine of a right angle must have no sign
    return waves / waves.norm(dim=1, keepdim=True)


def _newton_schulz(matrix):
    """Its polynomial, applied to the singular values."""
    left, values, right = torch.linalg.svd(matrix / matrix.norm(), full_matrices=False)
    for _ in range(5):
        values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
    return left * values @ right


class Reference:
    """One parameter, and the momenta of all ranks."""

    def __init__(self, start, ranks, settings):
        self.weight, self.settings = start.double(), settings
        rows = start.shape[0] if start.dim() > 1 else 1
        self.momenta = [torch.zeros_like(self.weight).view(rows, -1) for _ in range(ranks)]

    def step(self, gradients, rate):
        for momentum, gradient in zip(self.momenta, gradients):
            momentum.mul_(self.settings["beta"]).add_(gradient.view(momentum.shape))
        direction = torch.zeros_like(self.momenta[0])
        for top in range(0, direction.shape[0], 64):
            for left in range(0, direction.shape[1], 64):
                tile = slice(top, top + 64), slice(left, left + 64)
                direction[tile] = self._tile([momentum[tile] for momentum in self.momenta])
        if self.settings["update"] == "orthogonal" and self.weight.dim() > 1:
            update = _newton_schulz(direction) * 0.2 * math.sqrt(max(direction.shape))
        else:
            update = direction.sign()
        self.weight *= 1 - rate * self.settings["weight_decay"]
        self.weight -= rate * update.view(self.weight.shape)

    def _tile(self, momenta):
        down, along = map(_dct, momenta[0].shape)
        kept = math.ceil(self.settings["k"] * momenta[0].numel() / 4096)
        messages = []
        for momentum in momenta:
            found = down @ momentum @ along.T
            is_large = found.abs() >= found.abs().flatten().topk(kept).values[-1]
            messages.append((found * is_large).bfloat16().double())
            momentum -= self.settings["alpha"] * down.T @ messages[-1] @ along
        senders = sum(message != 0 for message in messages).clamp(min=1)
        over = senders if self.settings["average"] == "senders" else len(messages)
        return down.T @ (sum(messages) / over) @ along
