"""Programs of 9334523: wrappers in the names of parameters, and delayed sync rounds."""

import tersum.torch as tt
import torch
import torch.distributed as dist
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

from .common import SIGN, TOPK, Local, Net, checkpoint, sgd, train, weights_of
from .plain import _in_folder, _sync_with_files, _synced


def _wrapped(net):
    torch.compiler.set_stance("force_eager")  # only the names matter
    net.first = checkpoint_wrapper(net.first)
    net.second = torch.compile(net.second, backend="eager")
    return net


def _with_a_folder(run, model, spec):
    reducer, local = tt.compress(model, spec), Local(model)
    in_file, in_folder = checkpoint(run, local), _in_folder(run, tersum=reducer)
    train(run, model, sgd(model), lambda: (in_file(), in_folder()))
    return weights_of(model)


def ddp_folder(run):
    return _with_a_folder(run, DDP(_wrapped(Net())), TOPK)


def ddp_lean(run):
    """Its random draws depend on the names."""
    return _with_a_folder(run, DDP(_wrapped(Net())), "preset:lean")


def ddp_momentum(run):
    model = DDP(_wrapped(Net()))
    optimizer = sgd(model, 0.5)
    reducer = tt.compress(model, SIGN, optimizer=optimizer)
    train(run, model, optimizer, checkpoint(run, Local(model), optimizer, reducer))
    return weights_of(model)


def fsdp2_folder(run):
    net, mesh = Net(), init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(net.first, mesh=mesh)
    return _with_a_folder(run, fully_shard(_wrapped(net), mesh=mesh), TOPK)


def fsdp2_in_pipeline_stages(run):
    """Four ranks have a mesh as torchtitan makes it."""
    world = init_device_mesh("cpu", (4,), mesh_dim_names=("world",))
    mesh = world._unflatten(0, (2, 2), ("pp", "fsdp"))["fsdp"]
    return _with_a_folder(run, fully_shard(Net(), mesh=mesh), TOPK)


def diloco(run):
    model = _wrapped(Net())
    optimizer = sgd(model)
    sync = tt.sync(model, optimizer, f"diloco:steps=3,min_bytes=512|{TOPK}")
    return _synced(run, model, optimizer, sync, checkpoint(run, Local(model), optimizer, sync))


def local_inside_a_delayed_round(run):
    return _sync_with_files(run, f"local:steps=4,delay=2|{TOPK}")


def postlocal_inside_a_delayed_round(run):
    return _sync_with_files(run, f"postlocal:steps=3,warmup=1,delay=2|{TOPK}")
