"""Programs of 8793d78 that save the state of the reducer which compress() returns."""

import tersum.torch as tt
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.nn.parallel import DistributedDataParallel as DDP

from .common import LAYER, TOPK, Local, checkpoint, sgd, train, weights_of
from .plain import _in_folder


class Decaying(nn.Module):
    """Its gradients depend on its weights, so a wrong all-gather in either pass changes them."""

    def __init__(self, rows):
        super().__init__()
        self.weight = nn.Parameter(torch.arange(rows * 32.0).view(rows, 32) % 17 / 16)
        self.bias = nn.Parameter(torch.zeros(rows))

    def forward(self, x):
        total = 0
        for one in self.weight, self.bias:
            values = x.repeat(2)[: one.numel()].view_as(one).to(one.dtype)
            total = total + ((values + one / 16) * one).sum()
        return total


class Layers(nn.Module):
    """A large layer, a frozen one, and a small one whose rows the ranks cannot share evenly."""

    def __init__(self):
        super().__init__()
        self.large, self.frozen, self.small = Decaying(32), Decaying(4), Decaying(7)
        self.frozen.requires_grad_(False)

    def forward(self, x):
        return self.large(x) + self.frozen(x) + self.small(x.roll(LAYER))


def _with_files(run, model, reducer, clip=False):
    train(run, model, sgd(model), checkpoint(run, Local(model), reducer), clip=clip)
    assert reducer.step == run.steps.stop
    return weights_of(model)


def _with_the_step(run, model):
    """The checkpoint of a compressor without state needs only the number of the step."""
    reducer = tt.compress(model, "preset:lean", weights="delta")
    assert not reducer.has_state
    reducer.step = run.steps.start
    train(run, model, sgd(model), checkpoint(run, Local(model)))
    return weights_of(model)


def ddp(run):
    model = DDP(Layers())
    return _with_files(run, model, tt.compress(model, TOPK), clip=True)


def ddp_lean(run):
    model = DDP(Layers())
    return _with_files(run, model, tt.compress(model, "preset:lean"))


def ddp_folder(run):
    model = DDP(Layers())
    reducer = tt.compress(model, TOPK)
    train(run, model, sgd(model), _in_folder(run, model=model, tersum=reducer))
    return weights_of(model)


def _fsdp2(dtype):
    model, mesh = Layers().to(dtype), init_device_mesh("cpu", (torch.distributed.get_world_size(),))
    for module in (*model.children(), model):
        fully_shard(module, mesh=mesh)
    return model


def fsdp2(run):
    model = _fsdp2(torch.float32)
    return _with_files(run, model, tt.compress(model, TOPK))


def fsdp2_lean_delta(run):
    return _with_the_step(run, _fsdp2(torch.bfloat16))


def _fsdp1(dtype):
    return FullyShardedDataParallel(
        Layers().to(dtype),
        auto_wrap_policy=ModuleWrapPolicy({Decaying}),
        device_id=torch.device("cpu"),
        use_orig_params=True,
    )


def fsdp1(run):
    model = _fsdp1(torch.float32)
    return _with_files(run, model, tt.compress(model, TOPK))


def fsdp1_lean_delta(run):
    model = _fsdp1(torch.bfloat16)
    return _with_files(run, model, tt.compress(model, "preset:lean", weights="delta"))
