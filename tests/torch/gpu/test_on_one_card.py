"""Sharded training by several ranks that share one GPU, with streams that lag. No DeepSpeed."""

import random
import time
from types import SimpleNamespace

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from branches import SIZE, STEPS, compare_streams
from gpu_support import TWO_HOSTS, TWO_HOSTS_OF_TWO, join_beside_nccl, keep_busy
from tersum.torch import _groups
from tersum.torch._frameworks.zero.engine import Division, EngineListener
from tersum.torch._frameworks.zero.stage3 import Stage3
from tersum.torch._gradients.local.share import Share
from tersum.torch._gradients.pieces import Piece, PieceSums, cut
from tersum.torch._gradients.rules import Choice
from tersum.torch._gradients.window import Window
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

ONE_CARD = {"SIMGPU_DEVICES": "1"}


def stage3_without_deepspeed(rank, names, partition_grads):
    """A Stage3 whose window holds one gradient, and delivers to `partition_grads`."""
    backend, part = _groups.backend_of(), SIZE // rank.size
    ranges = [(owner * part, (owner + 1) * part, owner) for owner in range(rank.size)]
    wholes = [Piece(name, 0, (SIZE,), torch.float32) for name in names.values()]
    pieces = [piece for whole in wholes for piece in cut(whole, ranges)]
    stage = Stage3.__new__(Stage3)
    stage._optimizer = SimpleNamespace(
        get_param_comm_dtype=lambda _: torch.float32,
        _grad_accumulation_dtype=lambda _: torch.float32,
        reduce_scatter=True,
        ipg_buckets={},
        partition_grads=partition_grads,
    )
    stage._engine = SimpleNamespace(
        device=rank.device, optimizer=stage._optimizer, _tersum_listener=EngineListener(names)
    )
    stage._names = names
    stage._backend, stage._spread, stage._division = backend, None, Division()
    stage.partitions = SimpleNamespace(counters=SimpleNamespace(count_replaced=lambda *_: None))
    stage._sums = PieceSums(
        "engine", backend, Choice("none", ";"), pieces, set(names.values()), rank.device, 4 * part
    )
    stage._window = Window(1.5 * SIZE, stage._deliver)
    for parameter in names:
        parameter.ds_tensor = SimpleNamespace(ds_numel=part)
        parameter.register_post_accumulate_grad_hook(stage._take)
    return stage


def zero3_gradients(rank, model):
    """Each delivery adds to the rank's partition of the gradient, as DeepSpeed does."""
    names = {parameter: name for name, parameter in model.named_parameters()}
    partitions = {one: torch.zeros(SIZE // rank.size, device=rank.device) for one in names}

    def partition_grads(parameters, parts):
        for parameter, part in zip(parameters, parts):
            partitions[parameter].add_(part)

    stage = stage3_without_deepspeed(rank, names, partition_grads)
    for step in range(STEPS):
        model(rank.rank, step).backward()
        stage._window.finish()
    result = torch.cat(list(partitions.values())).cpu()
    assert result.ne(0).float().mean() > 0.99
    return result


def test_zero3_hooks_on_several_streams(job):
    job(compare_streams, zero3_gradients, hosts=TWO_HOSTS, environment=ONE_CARD)


class Block(nn.Linear):
    """Before its forward and its backward pass, the GPU or the CPU lags by a random time."""

    def __init__(self, width, pace):
        super().__init__(width, width)
        self.pace = pace

    def lag(self, tensor):
        if self.pace.random() < 0.5:
            keep_busy(tensor.device, self.pace.randrange(3))
        else:
            time.sleep(self.pace.random() * 0.002)

    def forward(self, x):
        self.lag(x)
        y = x + super().forward(x).tanh()
        y.register_hook(self.lag)
        return y


def sharded_blocks(rank, kind, width):
    torch.manual_seed(0)
    pace = random.Random(rank.rank)
    model = nn.Sequential(*(Block(width, pace) for _ in range(4))).to(rank.device)
    if kind == "fsdp1":
        policy = ModuleWrapPolicy([Block])
        return FullyShardedDataParallel(
            model, auto_wrap_policy=policy, device_id=rank.device, forward_prefetch=True
        )
    mesh = dist.init_device_mesh(rank.device.type, (rank.size,))
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    return model


def local(tensor):
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def losses_and_gradients(rank, kind, weights):
    """Two micro-batches accumulate. The weights then change in a way that ignores the gradients."""
    width = 1500 if rank.device.type == "cuda" else 90
    model = sharded_blocks(rank, kind, width)
    reducer = tersum.torch.compress(model, "none", weights=weights) if weights else None
    draws, losses, gradients = torch.Generator().manual_seed(rank.rank), [], []
    for _ in range(STEPS):
        for batch in torch.randn(2, 16, width, generator=draws).to(rank.device):
            loss = model(batch).square().mean()
            loss.backward()
            losses.append(loss.detach())
        gradients += [local(one.grad).flatten().clone() for one in model.parameters()]
        model.zero_grad()
        with torch.no_grad():
            for one in map(local, model.parameters()):
                is_changed = torch.rand(one.shape, generator=draws) < 0.05
                one.mul_((1 + 1e-3 * is_changed).to(rank.device))
    if reducer is not None:
        reducer.close()
    return torch.stack(losses).cpu(), torch.cat(gradients).cpu()


def with_nccl_and_with_tersum(rank, kind, weights):
    if rank.device.type == "cuda":
        torch._C._accelerator_setAllocatorSettings("expandable_segments:True")
    join_beside_nccl(rank)
    return losses_and_gradients(rank, kind, None), losses_and_gradients(rank, kind, weights)


@pytest.mark.parametrize(("kind", "weights"), [("fsdp1", "delta"), ("fsdp2", "delta:share=gpu")])
def test_two_ranks_in_a_host_get_the_results_of_nccl(job, kind, weights):
    options = {"hosts": TWO_HOSTS_OF_TWO, "backend": None, "environment": ONE_CARD}
    for theirs, ours in job(with_nccl_and_with_tersum, kind, weights, **options):
        assert torch.equal(ours[0], theirs[0])
        assert (ours[1] - theirs[1]).norm() < 1e-5 * theirs[1].norm()


def keeps_sums_beside_lagging_streams(rank, place):
    gpu = torch.get_device_module(rank.device)
    share, other = Share(SIZE, rank.device, place), gpu.Stream()
    values, total = torch.empty(2, SIZE, device=rank.device)
    for term in 1, 3:  # Only the first round allocates, which may wait for all streams.
        total.zero_()
        for has_sum in False, True:
            with gpu.stream(share._copying or gpu.current_stream()):
                keep_busy(rank.device, 50)
            keep_busy(rank.device, 100 * has_sum)  # Now it is the gradient that is late.
            share.accumulate([(0, values.fill_(term), has_sum)])
            share.join()
            values.fill_(100)
        with gpu.stream(other):
            share.add_to(0, total)
        torch.accelerator.synchronize()
        assert torch.equal(total.cpu(), torch.full((SIZE,), 2.0 * term))
    share.close()


@pytest.mark.parametrize("place", ["pinned", "device"])
def test_the_sums_of_micro_batches_are_ordered_across_streams(job, place):
    job(keeps_sums_beside_lagging_streams, place, ranks=1, backend=None)
