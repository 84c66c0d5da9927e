"""Runs a function that knows nothing of Tersum with and without TERSUM_AUTO, and compares."""

import datetime
import gc
import importlib
import os
import pickle
import tempfile
from typing import NamedTuple

import torch
import torch.distributed as dist
from launching import count_only_bytes, unwrapped
from rank_processes import run_ranks
from torch import nn
from torch.distributed import fsdp

LEAN, SLOW = "preset:lean", "100mbit"
TAKEN, LEFT = "tersum: takes over", "alone and uncompressed, because"


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(96), nn.Linear(96, 192), nn.Linear(192, 96)

    def forward(self, x):
        return x + self.down(self.up(self.norm(x)).tanh())


class Net(nn.Module):
    """Returns its loss."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.last = nn.Linear(32, 96), nn.Linear(96, 32)
        self.layers = nn.Sequential(Block(), Block())

    def forward(self, x):
        return (self.last(self.layers(self.first(x))) - x.roll(1, -1)).square().mean()


def batch(number):
    seed = 100 * number + int(os.environ["RANK"])
    return torch.randn(8, 32, generator=torch.Generator().manual_seed(seed))


def wrapped(kind, net=None, **more):
    net, size = net or Net(), dist.get_world_size()
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(net, **more)
    if kind in ("fsdp2", "hsdp"):
        shape, names = (
            ((2, size // 2), ("replicas", "shards")) if kind == "hsdp" else ((size,), None)
        )
        more.setdefault("mesh", None)
        mesh = more.pop("mesh") or dist.init_device_mesh("cpu", shape, mesh_dim_names=names)
        for module in [*(one for one in net.modules() if isinstance(one, Block)), net]:
            fsdp.fully_shard(module, mesh=mesh, **more)
        return net
    return fsdp.FullyShardedDataParallel(
        net,
        auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy([Block]),
        sharding_strategy=fsdp.ShardingStrategy["FULL_SHARD" if kind == "fsdp1" else kind],
        device_id=torch.device("cpu"),
        use_orig_params=True,
        **more,
    )


def flat(model):
    """This rank's part of the weights. It does not communicate."""
    for module in model.modules():
        getattr(module, "reshard", lambda: None)()
    own = [getattr(p, "ds_tensor", getattr(p, "_local_tensor", p)) for p in model.parameters()]
    return torch.cat([one.detach().float().flatten() for one in own])


def train(model, steps=range(3), optimizer=None):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.1)
    for number in steps:
        optimizer.zero_grad()
        model(batch(number)).backward()
        optimizer.step()
    return flat(model)


def traces_of_tersum(root):
    """Tersum's functions and objects that the attributes of `root` lead to."""
    found, seen, waiting = [], set(), [root]
    while waiting:
        one = waiting.pop()
        if id(one) in seen or isinstance(one, (type, type(os))):
            continue
        seen.add(id(one))
        if callable(one) and hasattr(one, "__wrapped__"):  # a process-wide patch
            continue
        if str(getattr(one, "__module__", "")).startswith("tersum"):
            found.append(one)
        elif hasattr(one, "__closure__") and not hasattr(one, "__self__"):
            waiting += one.__closure__ or ()
        else:
            waiting += gc.get_referents(one)
    return found


def is_pickled_without_tersum(value):
    return b"tersum" not in pickle.dumps(value)


class Outcome(NamedTuple):
    results: list
    said: str


def _rank(me, function, arguments, log, before, backend):
    with open(log, "a") as file:
        os.dup2(file.fileno(), 2)
    os.environ.update(LOCAL_RANK=str(me.rank), LOCAL_WORLD_SIZE=str(me.size))
    os.chdir(os.path.dirname(log))
    count_only_bytes()
    if before is not None:
        before(me.rank)
    importlib.import_module("tersum_auto").start()  # as `import torch` would
    if backend:
        dist.init_process_group(backend, timeout=datetime.timedelta(seconds=60))
    result = function(me.rank, *arguments)
    dist.barrier()
    return result


def run(function, *arguments, auto=None, hosts="ab", before=None, backend="gloo", **more):
    """function(rank, *arguments) in a new folder. before(rank) runs before any process group."""
    variables = {"DS_ACCELERATOR": "cpu", "TERSUM_SPIN_US": "0", **more.pop("environment", {})}
    if auto:
        variables["TERSUM_AUTO"] = auto
    if auto and len(set(hosts)) > 1:
        variables["TERSUM_EMULATE"] = SLOW
    with tempfile.TemporaryDirectory() as folder, open(f"{folder}/log", "w+") as log:
        call = _rank, function, arguments, log.name, before, backend
        start = more.pop("start", run_ranks)
        try:
            results = start(*call, hosts=hosts, backend=None, environment=variables, **more)
        finally:
            print(said := log.read())
    assert "compress()" not in said
    return Outcome(results, unwrapped(said))


def same(function, *arguments, auto="none", tolerance=1e-5, **options):
    """Requires that the variable changes no result. Returns what the ranks have said with it."""
    ours = run(function, *arguments, auto=auto, **options)
    plain = run(function, *arguments, **{**options, "before": None})
    torch.testing.assert_close(ours.results, plain.results, rtol=0, atol=tolerance)
    return ours.said
