"""What a card has few of: hardware queues, peers, memory of CUDA graphs, contexts."""

import importlib

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from gpu_support import (
    BOTH_PATHS,
    ONE_HOST,
    TWO_HOSTS,
    has_context,
    loss_of,
    make_model,
    require_gpus,
    train,
    weights,
)
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

LARGE = 3 << 20  # elements: a send of so many waits for its receive


def swap_in_batches(rank):
    """As in a pipeline's 1F1B, both send before they receive."""
    peer, sent = 1 - rank.rank, torch.full((LARGE,), 1.0 + rank.rank, device=rank.device)
    small = torch.arange(6.0, device=rank.device).view(2, 3).t()
    received, strided = torch.zeros_like(sent), torch.zeros_like(small)
    calls = [(dist.isend, sent), (dist.isend, small), (dist.irecv, received), (dist.irecv, strided)]
    for work in dist.batch_isend_irecv([dist.P2POp(*call, peer) for call in calls]):
        work.wait()
    alone = torch.full((3,), 7.0 * rank.rank, device=rank.device)
    if rank.rank == 0:  # a batch meets a message that has none
        dist.batch_isend_irecv([dist.P2POp(dist.irecv, alone, peer)])[0].wait()
    else:
        dist.send(alone, peer)
    found = received.cpu()
    is_same = torch.equal(strided.cpu(), small.cpu())
    return found.min().item(), found.max().item(), is_same, alone.tolist()


@BOTH_PATHS
def test_a_batch_of_messages_needs_one_hardware_queue(job, hosts):
    require_gpus(hosts)
    one_queue = {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
    results = job(swap_in_batches, hosts=hosts, environment=one_queue, group_timeout=30)
    assert results == [(2, 2, True, [7] * 3), (1, 1, True, [7] * 3)]


def sum_of_ranks(rank):
    total = torch.full((100,), float(rank.rank), device=rank.device)
    dist.all_reduce(total)
    return total.cpu().unique().tolist()


def test_more_than_eight_ranks_of_a_host_go_through_host_memory(job):
    assert job(sum_of_ranks, hosts="a" * 9) == [[36]] * 9


def train_on_lent_gradients(rank):
    """A CUDA graph takes the memory of its gradients back when the next forward pass begins."""
    importlib.import_module("torch._inductor.cudagraph_trees")
    results = []
    for is_overlapped in (False, True):
        model = DistributedDataParallel(make_model(rank.device), bucket_cap_mb=0.02)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        tersum.torch.compress(model, "qint:bits=8")
        if is_overlapped:
            optimizer = tersum.torch.overlap(optimizer, model)
        lent = []
        for parameter in model.parameters():
            parameter.register_post_accumulate_grad_hook(lambda p, to=lent: to.append(p.grad))
        for step in range(4):
            optimizer.zero_grad()
            torch.accelerator.current_stream().synchronize()
            while lent:
                lent.pop().untyped_storage().resize_(0)
            loss_of(model, rank.device, step).backward()
            optimizer.step()
        results.append(weights(model))
    return results


def test_overlap_keeps_no_gradient_of_a_cuda_graph(job):
    for plain, overlapped in job(train_on_lent_gradients, hosts=TWO_HOSTS):
        assert torch.equal(plain, overlapped)


def train_on_zeroed_gradients(rank):
    """Clipping puts the gradients into .grad, where zero_grad(set_to_none=False) leaves them."""
    importlib.import_module("torch._inductor.cudagraph_trees")
    results = []
    for is_overlapped in (False, True):
        model = DistributedDataParallel(make_model(rank.device), bucket_cap_mb=0.02)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        tersum.torch.compress(model, "qint:bits=8")
        if is_overlapped:
            optimizer = tersum.torch.overlap(optimizer, model)
        for step in range(4):
            loss_of(model, rank.device, step).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1e3)
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
        results.append(weights(model))
    return results


def test_gradients_that_the_program_keeps_leave_the_buckets(job):
    for plain, overlapped in job(train_on_zeroed_gradients, hosts=TWO_HOSTS):
        assert torch.equal(plain, overlapped)


def contexts_after_training(rank):
    from concurrent.futures import ThreadPoolExecutor
    from types import SimpleNamespace

    from tersum.torch._elastic.state import State

    model = DistributedDataParallel(make_model(rank.device))
    tersum.torch.compress(model, "qint:bits=8")
    train(model, torch.optim.SGD(model.parameters(), lr=0.1), rank.device, range(2))
    backend = dist.group.WORLD._get_backend(rank.device)
    tensor = torch.ones(4, device=rank.device)
    if rank.rank == 1:  # through host memory, and nobody keeps the work
        backend.recv([tensor], 0, 5)
    dist.barrier()
    if rank.rank == 0:
        backend.send([tensor], 1, 5).wait()
    with ThreadPoolExecutor() as thread:
        thread.submit(State.wait_for_gpus, SimpleNamespace(model=model)).result()
    dist.barrier()
    return [i for i in range(2) if has_context(rank.device.type, i)]


def test_threads_make_no_context_on_gpu_0_with_older_releases(job):
    require_gpus(ONE_HOST)
    older = {"SIMGPU_OLD_TORCH": "1"}
    assert job(contexts_after_training, hosts=ONE_HOST, environment=older) == [[0], [1]]
