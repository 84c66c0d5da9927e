"""Without error feedback, the reducer's step is all that a resume needs."""

import copy

import pytest
import tersum.torch as tt
import torch
from meshes import Net, loss_of, mesh_of
from small_models import pickled
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

pytestmark = pytest.mark.long(on="gpus")


def start(rank, kind):
    net = Net().to(rank.device)
    if kind == "fsdp1":
        for name in "extra", "first", "second":
            setattr(net, name, FullyShardedDataParallel(getattr(net, name), device_id=rank.device))
        return net, FullyShardedDataParallel(net, device_id=rank.device)
    mesh = mesh_of(rank.device.type, (2,) if kind == "fsdp" else (2, 1))
    for module in net.extra, net.first, net:
        fully_shard(module, mesh=mesh)
    return net, net


def gradients_of_step(net, model, kind, step):
    """Modules are skipped, run twice, or unfrozen. The weights stay as they are."""
    model.zero_grad()
    net.with_extra = step % 2 == 1
    if kind != "fsdp1":
        net.second.requires_grad_(step > 0)
    (loss_of(model, step) + loss_of(model, step + 50)).backward()
    if kind == "hsdp":
        model.set_requires_all_reduce(False)
    loss_of(model, step + 100).backward()
    if kind == "hsdp":
        model.set_requires_all_reduce(True)
        loss_of(model, step + 150).backward()
    found = [getattr(p.grad, "_local_tensor", p.grad) for p in model.parameters()]
    return copy.deepcopy([one.cpu() for one in found if one is not None])


def resumes(rank):
    for kind in "fsdp", "hsdp", "fsdp1":

        def begin(kind=kind):
            net, model = start(rank, kind)
            net.second.requires_grad_(kind == "fsdp1")
            return net, model, tt.compress(model, "preset:lean")

        *run, reducer = begin()
        for step in range(3):
            gradients_of_step(*run, kind, step)
        number, state = reducer.step, pickled(reducer.state_dict())
        right = gradients_of_step(*run, kind, 3)
        for way in "step", "state", "nothing":
            *run, reducer = begin()
            if way == "step":
                reducer.step = number
            elif way == "state":
                reducer.load_state_dict(state)
            found = gradients_of_step(*run, kind, 3)
            assert all(map(torch.equal, found, right)) == (way != "nothing"), (kind, way)


def test_one_number_restores_modules_that_exchange_more_or_less_often(job):
    job(resumes, hosts="ab")
