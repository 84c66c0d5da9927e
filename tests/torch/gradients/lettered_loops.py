"""Provides a compressed model whose gradients are known, and whose loop is written as letters."""

import contextlib

import tersum.torch as tt
import torch
from small_models import Side, Sums, flat, sgd
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

TINY = "preset:tiny"
HALF = torch.arange(4096) % 2  # Only passes that are cleared have a gradient at the even places.
WRAPPERS = {
    "ddp": Side.ddp,
    "views": lambda side, net: side.ddp(net, gradient_as_bucket_view=True),
    "unused": lambda side, net: side.ddp(net, find_unused_parameters=True),
    "fsdp2": Side.shard,
    "hsdp": lambda side, net: fully_shard(net.to(side.device), mesh=square_mesh(side)),
    "fsdp1": lambda side, net: FullyShardedDataParallel(net, device_id=side.device),
    "original": lambda side, net: FullyShardedDataParallel(
        net, device_id=side.device, use_orig_params=True
    ),
}
CLEARS = {
    "optimizer": lambda run: run.optimizer.zero_grad(),
    "zeros": lambda run: run.optimizer.zero_grad(set_to_none=False),
    "model": lambda run: run.model.zero_grad(),
    "none": lambda run: [setattr(p, "grad", None) for p in run.parameters],
    "data": lambda run: [p.grad.data.zero_() for p in run.parameters if p.grad is not None],
}


def square_mesh(side):
    return init_device_mesh(side.device.type, (2, 2), mesh_dim_names=("replica", "shard"))


class Run:
    """A compressed model, whose loop is written as letters."""

    def __init__(self, rank, kind="ddp", spec=TINY, make=sgd, clear="model", **options):
        self.side, self.clear, self.count = Side(rank), CLEARS[clear], 0
        self.model = WRAPPERS[kind](self.side, Sums())
        self.parameters = list(self.model.parameters())
        self.optimizer = make and make(self.model)
        if options.pop("is_given", False):
            options["optimizer"] = self.optimizer
        self.reducer = spec and tt.compress(self.model, spec, **options)
        self.update = make and self.optimizer.step

    def loss(self):
        self.count += 1
        a, b = self.side.random(self.count, 2, 4096) * HALF.to(self.side.device)
        return self.model(a, b)

    def play(self, letters):
        """b: a true pass, n: one in no_sync(), x: a false one, s: a step, z: a clearing."""
        for letter in letters:
            if letter in "bn":
                with self.model.no_sync() if letter == "n" else contextlib.nullcontext():
                    self.loss().backward()
            elif letter == "x":
                self.model(*(9 + self.side.random(0, 2, 4096))).backward()
            elif letter == "s":
                self.update()
            elif letter == "z":
                self.clear(self)
        return self.weights()

    def weights(self):
        if isinstance(self.model, FullyShardedDataParallel):
            with FullyShardedDataParallel.summon_full_params(self.model):
                return flat(self.model.parameters())
        return flat(self.parameters)
