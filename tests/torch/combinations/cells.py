"""One combination of source, method and members: it trains as one process says, or is refused."""

import copy
import re
import sys
import warnings

import tersum.torch as tt
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

RANKS, STEPS, RATE, DEMO_RATE = 4, 4, 0.1, 1e-3

# With the words by which an error may name them.
SOURCES = {
    "DDP": "DistributedDataParallel|DDP",
    "FSDP2": "FSDP|fully_shard",
    "FSDP2 with replicas (HSDP)": "FSDP|fully_shard",
    "FSDP2 with tensor parallelism": "FSDP|fully_shard",
    "FSDP2 beside a frozen model": "FSDP|fully_shard",
    "FSDP1": "FSDP|FullyShardedDataParallel",
    "DeepSpeed, ZeRO 2": "DeepSpeed",
    "DeepSpeed, ZeRO 3": "DeepSpeed",
    "a plain model": "Sequential",
}
METHODS = {"compress()": "compress", "overlap()": "overlap", "sync()": r"sync\(\)", "DeMo": "DeMo"}
MEMBERS = "fixed", "elastic"
REMEDY = r": .*\b(use|leave|give|wrap|make|call)\b"


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 4))


def loss_of(model, sample, device="cpu"):
    x = torch.randn(8, 12, generator=torch.Generator().manual_seed(sample)).to(device)
    return (model(x) - x[:, :4].sin()).square().mean()


def flat(model):
    if isinstance(model, FullyShardedDataParallel):
        with FullyShardedDataParallel.summon_full_params(model):
            return flat(model.module)
    if any(hasattr(p, "ds_id") for p in model.parameters()):
        with sys.modules["deepspeed"].zero.GatheredParameters(list(model.parameters())):
            return torch.cat([p.detach().flatten() for p in model.parameters()])
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([one.detach().cpu().flatten() for one in whole])


def reference(method, replicas):
    """The methods written out. Rank r has the sample RANKS * step + r."""
    common, velocity = flat(network()), 0
    count = replicas if method == "sync()" else 1
    models = [copy.deepcopy(network()) for _ in range(count)]
    for step in range(STEPS):
        for model, samples in zip(models, torch.arange(RANKS).add(RANKS * step).chunk(count)):
            model.zero_grad()
            (sum(loss_of(model, int(one)) for one in samples) / len(samples)).backward()
            for p in model.parameters():
                p.data -= DEMO_RATE * p.grad.sign() if method == "DeMo" else RATE * p.grad
        if method == "sync()" and step % 2:
            change = common - sum(map(flat, models)) / count
            velocity = 0.9 * velocity + change
            common = common - 0.7 * (change + 0.9 * velocity)
            for model in models:
                nn.utils.vector_to_parameters(common.clone(), model.parameters())
    return flat(models[0])


def engine_of(model, optimizer, stage):
    import deepspeed.runtime.zero.stage3

    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # it would compile that
    # These only print, but collect garbage first.
    for module in "engine", "zero.stage_1_and_2", "zero.stage3", "zero.parameter_offload":
        sys.modules[f"deepspeed.runtime.{module}"].see_memory_usage = lambda *_, **__: None
    deepspeed.init_distributed(dist.get_backend(), auto_mpi_discovery=False)
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_clipping": 0.0,
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 1000},
    }
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def build(source, device, meshes):
    model = network().to(device)
    if source == "DDP":
        model = DistributedDataParallel(model)
    elif "tensor" in source:
        parallelize_module(model, meshes[2]["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        model = fully_shard(model, mesh=meshes[2]["dp"])
    elif source.startswith("FSDP2"):
        model = fully_shard(model, mesh=meshes["HSDP" in source])
    elif source == "FSDP1":
        model = FullyShardedDataParallel(model, device_id=device)
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    if "DeepSpeed" in source:
        model = engine_of(model, optimizer, stage=int(source[-1]))
    return model, optimizer


def choose(method, model, optimizer):
    """Lossless settings; DeMo's are so but for bf16. Returns the optimizer."""
    if method == "compress()":
        tt.compress(model, "none")
    elif method == "overlap()":
        tt.overlap(optimizer, model)
    elif method == "sync()":
        tt.sync(model, optimizer, "diloco:steps=2")
    else:
        return tt.DeMo(model, DEMO_RATE, k=4096, beta=0, average="all")
    return optimizer


def shared_samples(source, sample):
    """The ranks of tensor parallelism work on each other's samples, too."""
    return sorted([sample, sample ^ 1]) if "tensor" in source else [sample]


def frozen_model(device, mesh):
    model = fully_shard(network().to(device).requires_grad_(False), mesh=mesh)
    tt.compress(model, "none", weights="delta")
    return model


def train(rank, cell, meshes, port):
    """The weights, or the text of a refusal."""
    source, method, members = cell
    (model, optimizer), job = build(source, rank.device, meshes), None
    samples = range(rank.rank, RANKS * STEPS, RANKS)
    frozen = frozen_model(rank.device, meshes[0]) if "frozen" in source else None
    try:
        if members == "elastic":
            where = {"join" if rank.rank else "listen": f"127.0.0.1:{port}"}
            job = tt.elastic(model, optimizer, min_ranks=RANKS, **where)
        optimizer = choose(method, model, optimizer)
        if job:
            samples = job.batches(range(RANKS * STEPS), 1, shuffle=False)
        for sample in samples:
            shared = shared_samples(source, int(sample))
            loss = sum(loss_of(model, one, rank.device) for one in shared) / len(shared)
            if frozen is not None:
                assert loss_of(frozen, 0, rank.device).cpu() == loss_of(network(), 0)
            if "DeepSpeed" in source:
                model.backward(loss)
                model.step()
            else:
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
        return flat(model)
    except ValueError as refusal:
        return str(refusal)
    finally:
        if job:
            job.close()


def train_all(rank, ports):
    """ports: for each cell, where an elastic job may meet."""
    warnings.simplefilter("ignore", FutureWarning)  # of FSDP1
    kind = rank.device.type
    meshes = [
        dist.init_device_mesh(kind, (RANKS,)),
        dist.init_device_mesh(kind, (2, RANKS // 2), mesh_dim_names=("replicas", "shards")),
        dist.init_device_mesh(kind, (RANKS // 2, 2), mesh_dim_names=("dp", "tp")),
    ]
    return {cell: train(rank, cell, meshes, port) for cell, port in ports.items()}


def verdict(cell, results):
    """Of what train() has given on all ranks."""
    (source, method, members), first = cell, results[0]
    if isinstance(first, str):
        assert results == [first] * RANKS
        things = [SOURCES[source], METHODS[method], *["elastic"] * (members == "elastic")]
        named = [thing for thing in things if re.search(thing, first)]
        assert len(named) >= 2 and things[-1] in named, f"it does not name both things: {first}"
        assert re.search(REMEDY, first), f"it names no remedy: {first}"
        return "refused"
    assert all(torch.equal(one, first) for one in results)
    is_one_member = members == "elastic" and source != "a plain model"
    expected = reference(method, replicas=1 if is_one_member else 2 if "HSDP" in source else RANKS)
    is_right = torch.isclose(first, expected, atol=1e-5, rtol=1e-4)
    assert is_right.float().mean() >= (0.97 if method == "DeMo" else 1)  # bf16 turns a few signs
    return "works"
