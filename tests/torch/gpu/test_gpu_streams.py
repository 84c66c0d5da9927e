"""Calls on GPU tensors keep the order of streams, and keep their memory alive."""

import datetime
import time

import pytest
import torch
import torch.distributed as dist
from gpu_support import BOTH_PATHS, TWO_HOSTS, has_context, keep_busy, require_gpus

pytestmark = pytest.mark.long(variants=True)

COUNT = 1000


def full(value, device):
    return torch.full((COUNT,), float(value), device=device)


def twice(function):
    """A kernel's first launch waits for all streams, which would hide a missing wait."""
    for _ in range(2):
        result = function()
    return result


def sum_behind_a_busy_stream(rank):
    def once():
        tensor = full(0, rank.device)
        keep_busy(rank.device, 50)
        tensor.add_(rank.rank + 1)
        dist.all_reduce(tensor)
        return tensor.cpu()

    return twice(once)


@BOTH_PATHS
def test_a_call_waits_for_the_callers_stream(job, hosts):
    require_gpus(hosts)
    for result in job(sum_behind_a_busy_stream, hosts=hosts):
        assert torch.equal(result, full(3, "cpu"))


def wait_by(way, tensor):
    if way == "wait":
        dist.all_reduce(tensor, async_op=True).wait()
    elif way == "future":
        dist.all_reduce(tensor, async_op=True).get_future().wait()
    else:
        backend = dist.group.WORLD._get_backend(tensor.device)
        backend._start_coalescing()
        backend.allreduce([tensor])
        backend._end_coalescing().wait()


def sums_with_a_late_rank(rank):
    def once(way):
        tensor = full(rank.rank + 1, rank.device)
        if rank.rank == 1:
            keep_busy(rank.device, 50)
        wait_by(way, tensor)
        return (tensor * 2).cpu()

    return {way: twice(lambda way=way: once(way)) for way in ("wait", "future", "coalescing")}


@BOTH_PATHS
def test_the_callers_stream_waits_for_a_call(job, hosts):
    require_gpus(hosts)
    for results in job(sums_with_a_late_rank, hosts=hosts):
        for way, result in results.items():
            assert torch.equal(result, full(6, "cpu")), way


def calls_on_temporaries(rank):
    """Each call stands behind another one when its inputs are freed and their memory is reused."""
    own, peer = rank.rank, 1 - rank.rank

    def once(start):
        outputs = [full(0, rank.device) for _ in range(2)]
        if own == 1:
            keep_busy(rank.device, 50)
        before = dist.all_reduce(full(0, rank.device), async_op=True)
        work = start(outputs, [full(own + 1, rank.device) for _ in range(2)])
        others = [full(-100, rank.device) for _ in range(4)]
        before.wait(), work.wait()
        del others
        return [output.cpu().unique().tolist() for output in outputs]

    calls = {
        "all_to_all": lambda outputs, inputs: dist.all_to_all(outputs, inputs, async_op=True),
        "reduce_scatter": lambda outputs, inputs: dist.reduce_scatter(
            outputs[0], inputs, async_op=True
        ),
        "scatter": lambda outputs, inputs: dist.scatter(
            outputs[0], inputs if own == 0 else None, src=0, async_op=True
        ),
    }
    results = {name: twice(lambda start=start: once(start)) for name, start in calls.items()}

    def strided_message():
        if own == 1:
            keep_busy(rank.device, 50)
            received = [full(0, rank.device) for _ in range(2)]
            for tensor in received:
                dist.recv(tensor, peer)
            return received[1].cpu().unique().tolist()
        works = [dist.isend(full(0, rank.device), peer)]
        works.append(dist.isend(full(7, rank.device).view(10, -1).t(), peer))
        others = [full(-100, rank.device) for _ in range(4)]
        for work in works:
            work.wait()
        return others[0].cpu().unique().tolist()

    return results, twice(strided_message)


@BOTH_PATHS
def test_inputs_outlive_the_copies_that_read_them(job, hosts):
    require_gpus(hosts)
    (first, _), (second, message) = job(calls_on_temporaries, hosts=hosts)
    assert message == [7]
    for results in (first, second):
        assert results == {
            "all_to_all": [[1], [2]],
            "reduce_scatter": [[3], [0]],
            "scatter": [[1], [0]],
        }


def swap_strided(rank):
    received = torch.zeros(10, 20, device=rank.device).t()
    sent = torch.arange(200.0).view(10, 20).add(rank.rank).to(rank.device).t()
    works = [dist.irecv(received, 1 - rank.rank), dist.isend(sent, 1 - rank.rank)]
    for work in works:
        work.wait()
    return received.t().cpu()


@BOTH_PATHS
def test_both_ranks_receive_into_strided_tensors_before_they_send(job, hosts):
    require_gpus(hosts)
    for rank, result in enumerate(job(swap_strided, hosts=hosts, group_timeout=30)):
        assert torch.equal(result, torch.arange(200.0).view(10, 20) + 1 - rank)


def swap_while_the_pool_turns(rank):
    """31 streams of PyTorch's pool later, a send would get the stream of the pending receive."""
    sent, received = full(rank.rank, rank.device), full(-1, rank.device)
    receive = dist.irecv(received, 1 - rank.rank)
    for _ in range(31):
        torch.Stream(rank.device, priority=-1)
    dist.isend(sent, 1 - rank.rank).wait()
    receive.wait()
    return received.cpu().unique().tolist()


def test_a_send_never_stands_behind_a_receive(job):
    assert job(swap_while_the_pool_turns, hosts=TWO_HOSTS, group_timeout=30) == [[1], [0]]


def sum_and_leave(rank):
    tensor = full(rank.rank + 1, rank.device)
    dist.all_reduce(full(0, rank.device))
    if rank.rank == 1:
        keep_busy(rank.device, 200)
    dist.all_reduce(tensor)
    dist.destroy_process_group()
    return tensor.cpu().unique().tolist()


@BOTH_PATHS
def test_destroying_a_group_lets_its_calls_end(job, hosts):
    require_gpus(hosts)
    assert job(sum_and_leave, hosts=hosts) == [[3], [3]]


def train_with_a_late_rank(rank):
    import tersum.torch
    from gpu_support import make_model, train

    model = torch.nn.parallel.DistributedDataParallel(make_model(rank.device))
    tersum.torch.compress(model, "qint:bits=4+ef")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    tensor = full(1, rank.device)
    for step in range(2):
        time.sleep(1.0 * rank.rank * step)
        dist.all_reduce(tensor)
        tensor.cpu()
        time.sleep(1.0 * rank.rank * step)
        train(model, optimizer, rank.device, [step])
    count = torch.accelerator.device_count()
    used = [index for index in range(count) if has_context(rank.device.type, index)]
    return tensor.cpu().unique().tolist(), used == [rank.device.index]


@BOTH_PATHS
def test_the_groups_timeout_holds_and_only_the_own_gpu_is_used(job, hosts):
    require_gpus(hosts)
    results = job(
        train_with_a_late_rank,
        hosts=hosts,
        group_timeout=2 * 24 * 3600,
        environment={"TERSUM_TIMEOUT_MS": "300"},
    )
    assert results == [([4], True)] * 2


def make_a_smaller_group(rank):
    timeout = datetime.timedelta(seconds=60)
    dist.init_process_group("tersum", device_id=rank.device, timeout=timeout)
    group, tensor = dist.new_group([0]), full(5, rank.device)
    if rank.rank == 0:
        dist.all_reduce(tensor, group=group)
    dist.all_reduce(tensor)
    return tensor.cpu().unique().tolist()


def test_new_group_works_with_device_id(job):
    assert job(make_a_smaller_group, hosts=TWO_HOSTS, backend=None) == [[10], [10]]


@pytest.mark.parametrize("missing", ["SIMGPU_PEER_ACCESS", "SIMGPU_IPC"])
def test_gpus_that_cannot_map_each_other_go_through_the_host(job, device, missing):
    if device != "simgpu":
        pytest.skip("only a simulated GPU can be told to lack it")
    require_gpus("aa")
    for result in job(sum_behind_a_busy_stream, hosts="aa", environment={missing: "0"}):
        assert torch.equal(result, full(3, "cpu"))
