"""The tiny model of a program, and its data."""

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

from .program import SIGN

WIDTH = 32  # a square weight then is large enough to be compressed
BATCH = 8


class Uniform(nn.Module):
    """A layer whose gradients have one value for all elements, which `sign` codes without loss."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(WIDTH, WIDTH) / 200)
        self.bias = nn.Parameter(torch.randn(WIDTH) / 20)

    def forward(self, x):
        return x * (1 + self.weight.sum() / WIDTH) + self.bias.mean()


def layer(program):
    return Uniform() if program.compressor == SIGN else nn.Linear(WIDTH, WIDTH)


class Holder(nn.Module):
    """What training frameworks put around a model."""

    def __init__(self, module):
        super().__init__()
        self.module = module

    def forward(self, *arguments):
        return self.module(*arguments)


class Net(nn.Module):
    def __init__(self, program):
        super().__init__()
        self.program = program
        self.last, self.first, self.middle = layer(program), layer(program), layer(program)
        self.branch = layer(program) if program.branch else None
        self.added = None
        if program.odd == "strided":
            self.first.weight = nn.Parameter(self.first.weight.detach().t())
        elif program.odd == "complex":
            self.odd = nn.Parameter(torch.randn(WIDTH, dtype=torch.complex64))
        elif program.odd:
            self.odd = nn.Parameter(torch.ones(() if program.odd == "scalar" else (0, 3)))
        if program.tied:
            self.middle.weight = self.first.weight
        if program.embedding:
            self.table = nn.Embedding(40, WIDTH, sparse=program.sparse)
        if program.convolution:
            self.image = nn.Sequential(
                nn.Conv2d(2, 4, 3, padding=1), nn.Tanh(), nn.Conv2d(4, 2, 3, padding=1)
            )
            if program.convolution == "channels_last":
                self.image.to(memory_format=torch.channels_last)
        if program.buffers == "batch_norm":
            self.norm = nn.BatchNorm1d(WIDTH)
        elif program.buffers:
            self.register_buffer("projection", torch.randn(WIDTH, WIDTH) / WIDTH**0.5)
        if program.mesh == "by_hand":
            self.own = layer(program)
        if program.last_dtype:
            self.last.to(getattr(torch, program.last_dtype))

    def forward(self, x, tokens, with_branch):
        program = self.program
        if program.embedding:
            x = x + self.table(tokens)
        if program.convolution:
            images = x.view(-1, 2, 4, 4)
            if program.convolution == "channels_last":
                images = images.contiguous(memory_format=torch.channels_last)
            x = x + self.image(images).flatten(1)
        if program.buffers == "projection":
            x = x @ self.projection
        x = self.first(x).tanh()
        if program.buffers == "batch_norm":
            x = self.norm(x)
        if program.checkpoint and torch.is_grad_enabled():
            reentrant = program.checkpoint == "reentrant"
            x = checkpoint(self.middle, x, use_reentrant=reentrant, preserve_rng_state=False)
        else:
            x = self.middle(x)
        x = x.tanh()
        if program.mesh == "by_hand":  # adds zeros, so that only its own gradient knows the side
            own = self.own(x.detach() * (1 + dist.get_rank() % 2))
            x = x + (own - own.detach())
        if with_branch:
            x = x + self.branch(x)
        if self.added is not None:
            x = x + self.added(x)
        if program.odd == "complex":
            x = x * (self.odd.real + self.odd.imag / 2)
        elif program.odd in ("scalar", "empty"):
            x = x + self.odd.sum() / 4
        if program.last_dtype:
            x = x.to(getattr(torch, program.last_dtype))
        return self.last(x).float() * 1  # FSDP wants no view as an output


def make_teacher(program):
    """A second model, which is never trained."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(program.seed)
        teacher = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    return teacher.requires_grad_(program.teacher in ("no_grad", "moving"))


def batch(program, rank, step, part, device):
    """The arguments of the model, and its target."""
    generator = torch.Generator().manual_seed(((program.seed * 8 + rank) * 16 + step) * 4 + part)
    x = torch.randn(BATCH, WIDTH, generator=generator)
    tokens = torch.randint(40, (BATCH,), generator=generator)
    with_branch = {
        "vanishes": step < 2,
        "appears": step >= 2,
        "by_step": step % 2 == 0,
        "by_rank": (step + rank) % 3 == 0,
    }.get(program.branch, False)
    return (x.to(device), tokens.to(device), with_branch), (x.sin() + 0.5).to(device)
