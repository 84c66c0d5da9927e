"""Programs that know nothing of Tersum get from its back end what they get from Gloo: sharding, tensor and pipeline parallelism,
hooks, checkpoints, optimizers.

usage: users.py SOURCE_ROOT FOLDER_OF_LIBTERSUM WORK_FOLDER [NAME]
"""

import atexit
import gc
import sys
import tempfile

import support

RANKS = 4


def model(torch, width=24):
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(10, width), torch.nn.ReLU(), torch.nn.Linear(width, width), torch.nn.ReLU(),
                               torch.nn.Linear(width, 4))


def train(torch, dist, net, optimizer, steps=6, seed=0):
    generator = torch.Generator().manual_seed(seed + dist.get_rank())
    for _ in range(steps):
        x = torch.randn(8, 10, generator=generator)
        loss = (net(x) - x[:, :4]).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss.detach()


def whole(parameters):
    """Also of sharded ones."""
    return [p.full_tensor().detach() if hasattr(p, "full_tensor") else p.detach() for p in parameters]


def hooks(torch, dist):
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
    results = []
    for hook, state in ((default_hooks.fp16_compress_hook, None), (default_hooks.bf16_compress_hook, None),
                        (powerSGD_hook.powerSGD_hook,
                         powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=1))):
        net = torch.nn.parallel.DistributedDataParallel(model(torch))
        net.register_comm_hook(state, hook)
        train(torch, dist, net, torch.optim.SGD(net.parameters(), lr=0.1))
        results += whole(net.parameters())
    return results


def sharded(torch, dist):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    results = []
    for shape in ((4,), (2, 2)):  # the second: replicas of shards
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")[-len(shape):])
        net = model(torch)
        for layer in net:
            if list(layer.parameters()):
                fully_shard(layer, mesh=mesh)
        fully_shard(net, mesh=mesh)
        train(torch, dist, net, torch.optim.Adam(net.parameters(), lr=0.01))
        results += whole(net.parameters())
    return results


def tensor_parallel(torch, dist):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
    mesh = init_device_mesh("cpu", (RANKS,))
    net = parallelize_module(model(torch), mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    generator = torch.Generator().manual_seed(0)
    for _ in range(3):
        x = torch.randn(8, 10, generator=generator)
        (net(x) - x[:, :4]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    a, b = (torch.arange(35.).view(5, 7), torch.arange(21.).view(7, 3))
    product = distribute_tensor(a, mesh, [Shard(1)]) @ distribute_tensor(b, mesh, [Shard(0)])
    return whole(net.parameters()) + [product.redistribute(mesh, [Replicate()]).to_local()]


def pipeline(torch, dist):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
    torch.manual_seed(0)
    stages = [torch.nn.Linear(10, 10) for _ in range(RANKS)]
    rank = dist.get_rank()
    stage = PipelineStage(stages[rank], rank, RANKS, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, 4, loss_fn=torch.nn.functional.mse_loss)
    x = torch.randn(8, 10, generator=torch.Generator().manual_seed(0))
    losses = []
    schedule.step(*([x] if rank == 0 else []), **({"target": x, "losses": losses} if rank == RANKS - 1 else {}))
    return [stages[rank].weight.grad, *losses]


def checkpoint(torch, dist):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.fsdp import fully_shard
    folder = [tempfile.mkdtemp() if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(folder)
    net = fully_shard(model(torch))
    train(torch, dist, net, torch.optim.SGD(net.parameters(), lr=0.1))
    dcp.save({"net": net.state_dict()}, checkpoint_id=folder[0])
    again = fully_shard(model(torch))
    state = {"net": again.state_dict()}
    dcp.load(state, checkpoint_id=folder[0])
    again.load_state_dict(state["net"])
    return whole(again.parameters())


def optimizers(torch, dist):
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer, ZeroRedundancyOptimizer
    net = torch.nn.parallel.DistributedDataParallel(model(torch))
    optimizer = ZeroRedundancyOptimizer(net.parameters(), torch.optim.Adam, lr=0.01)
    train(torch, dist, net, optimizer)
    optimizer.consolidate_state_dict(0)
    local = model(torch)
    train(torch, dist, local, PostLocalSGDOptimizer(torch.optim.SGD(local.parameters(), lr=0.1),
                                                    PeriodicModelAverager(period=3, warmup_steps=1)), 8)
    # Steps of its own, then the average of all ways walked, with momentum: as DiLoCo does
    own = model(torch)
    common = [p.detach().clone() for p in own.parameters()]
    for p in common:
        p.requires_grad_()
    outer = torch.optim.SGD(common, lr=0.7, momentum=0.9, nesterov=True)
    for i in range(3):
        train(torch, dist, own, torch.optim.AdamW(own.parameters(), lr=0.01), 4, seed=i)
        for p, q in zip(common, own.parameters()):
            p.grad = p.detach() - q.detach()
            dist.all_reduce(p.grad, op=dist.ReduceOp.SUM)
            p.grad /= RANKS
        outer.step()
        with torch.no_grad():
            for p, q in zip(common, own.parameters()):
                q.copy_(p)
    return whole(net.parameters()) + whole(local.parameters()) + whole(common)


def objects(torch, dist):
    rank = dist.get_rank()
    everything, chosen, got = [None] * RANKS, [None], [None] * RANKS
    dist.all_gather_object(everything, {"rank": rank, "words": ["x"] * rank})
    dist.scatter_object_list(chosen, [str(i) for i in range(RANKS)] if rank == 1 else None, src=1)
    dist.gather_object(rank, got if rank == 2 else None, dst=2)
    assert everything[3]["words"] == ["x"] * 3 and chosen == [str(rank)] and (rank != 2 or got == [0, 1, 2, 3])
    return []


PROGRAMS = [hooks, sharded, tensor_parallel, pipeline, checkpoint, optimizers, objects]


def run(rank, port, backend, folder, only):
    import torch
    import torch.distributed as dist

    import tersum.torch  # noqa: F401
    torch.set_num_threads(1)
    dist.init_process_group(backend, init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=RANKS)
    results = {program.__name__: program(torch, dist) for program in PROGRAMS if only in program.__name__}
    torch.save(results, f"{folder}/{backend}{rank}")
    dist.destroy_process_group()


def main():
    support.prepare(sys.argv[1:4])
    import torch
    import torch._dynamo  # the ranks are forked, so this is imported once and not eight times
    import torch.distributed.checkpoint
    import torch.distributed.fsdp
    gc.freeze()
    atexit.register(gc.unfreeze)  # or Triton reports leaks
    only = sys.argv[4] if len(sys.argv) > 4 else ""
    with tempfile.TemporaryDirectory() as folder:
        for backend in ("gloo", "tersum"):
            torch.multiprocessing.start_processes(run, (support.free_port(), backend, folder, only), RANKS, start_method="fork")
        for rank in range(RANKS):
            wanted, got = (torch.load(f"{folder}/{backend}{rank}") for backend in ("gloo", "tersum"))
            for name, tensors in wanted.items():
                assert len(tensors) == len(got[name])
                for a, b in zip(tensors, got[name]):
                    assert torch.allclose(a, b, rtol=1e-2, atol=1e-3), f"{name}: {(a - b).abs().max()} on rank {rank}"
    print(f"as with Gloo: {', '.join(wanted)}")


if __name__ == "__main__":
    main()
