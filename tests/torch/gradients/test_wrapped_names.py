"""Saved state finds its parameters with and without torch.compile() or activation checkpointing."""

import collections
import os
import warnings

import pytest
import tersum.torch as tt
import torch
from small_models import Side, mlp, pickled, sgd
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

# These compressors draw no random numbers, which would depend on the names.
TOPK = "topk:ratio=0.1+ef"
SPECS = {
    "ddp": TOPK,
    "ddp momentum": "sign+ef",
    "ddp powersgd": "powersgd:rank=2",
    "fsdp1": TOPK,
    "fsdp2": TOPK,
    "sync": f"diloco:steps=2|{TOPK}",
}


def start(side, kind, is_wrapped=False, first="first"):
    """Returns a model, its optimizer and its reducer. `first` is the name of its first layer."""
    layers = dict(zip((first, "a", "second", "b", "last"), mlp().to(side.device)))
    mesh = DeviceMesh.from_group(side.group, side.device.type)
    if kind == "fsdp1":
        layers[first] = FullyShardedDataParallel(layers[first], device_id=side.device)
    if kind == "fsdp2":
        fully_shard(layers[first], mesh=mesh)
    if is_wrapped:
        layers[first] = checkpoint_wrapper(layers[first])
        layers["second"] = torch.compile(layers["second"], backend="eager")
    model = nn.Sequential(collections.OrderedDict(layers))
    if kind == "fsdp1":
        model = FullyShardedDataParallel(model, device_id=side.device)
    elif kind != "sync":
        model = fully_shard(model, mesh=mesh) if kind == "fsdp2" else side.ddp(model)
    optimizer = sgd(model, momentum=0.9 * ("momentum" in kind))
    if kind == "sync":
        return model, optimizer, tt.sync(model, optimizer, SPECS[kind])
    return model, optimizer, tt.compress(model, SPECS[kind], optimizer=optimizer)


@torch.no_grad()
def resume(new, old):
    for own, saved in zip(new[0].parameters(), old[0].parameters(), strict=True):
        own.copy_(saved)
    for own, saved in zip(new[1:], old[1:]):
        own.load_state_dict(pickled(saved.state_dict()))


def toggled(rank):
    side = Side(rank)
    torch.compiler.set_stance("force_eager")
    for kind in SPECS:
        for is_wrapped in False, True:
            old, new = start(side, kind, is_wrapped), start(side, kind, not is_wrapped)
            side.train(*old[:2], range(3))
            resume(new, old)
            got, right = (side.train(*one[:2], range(3, 6)) for one in (new, old))
            assert torch.equal(got, right), (kind, is_wrapped)


def test_a_run_resumes_bitwise_identically_with_other_wrappers(job):
    job(toggled, ranks=3, backend="gloo", device="cpu")


def with_another_layer(rank, kind, log):
    """Returns what this rank has said, in Python or from the library."""
    side = Side(rank)
    old, new = start(side, kind), start(side, kind, first="other")
    side.train(*old[:2], range(2))
    with open(f"{log}{rank.rank}", "w+") as file, warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        os.dup2(file.fileno(), 2)
        resume(new, old)
        side.train(*new[:2], range(2))
        file.seek(0)
        return "\n".join([file.read(), *(str(one.message) for one in said)])


@pytest.mark.parametrize("kind", ["ddp", "fsdp1", "fsdp2"])
def test_residuals_without_a_parameter_give_one_warning(job, kind, tmp_path):
    said, _ = job(with_another_layer, kind, tmp_path / "log", backend="gloo", device="cpu")
    assert said.count("the saved residuals of first") == said.count("are dropped") == 1, said
