"""Horovod's calls keep GPU tensors on the GPU, in any order, and beside an exchange or NCCL."""

import contextlib
import datetime
import os
import signal

import pytest
import tersum.horovod.torch as hvd
import torch
import torch.distributed as dist
from horovod_support import Given, distributed, init, mlp, rand, run, train

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]
LARGE = (17 << 20) // 4 + 3  # elements that take two rounds


@pytest.fixture(autouse=True)
def _needs_gpus(device):
    if device == "cpu":
        pytest.skip("needs GPUs")


@contextlib.contextmanager
def no_copies(me):
    """Fails if anything inside moves data between the simulated GPU and the host."""
    if me.device.type != "simgpu":
        yield
        return
    torch.accelerator.synchronize()
    before = torch.simgpu.ledger()
    yield
    torch.accelerator.synchronize()
    after = torch.simgpu.ledger()
    copied = after.to_host - before.to_host, after.to_device - before.to_device
    assert copied == (0, 0), copied


def keep_busy(me):
    if me.device.type == "simgpu":
        torch.simgpu.sleep(30)
    else:
        torch.cuda._sleep(60_000_000)


def whole_numbers(rank, *shape):
    """Their sums are exact in any order."""
    return (rand(rank, 0, *shape) * 4).round()


def all_calls(me, x):
    """The results of each kind of call. `x` has a number of rows that no size divides."""
    splits = [(me.rank + other) % 3 for other in range(me.size)]
    small = [x[:1].clone(), x.half(), x.long(), x[:0], x[1:].clone()]
    return [
        hvd.allreduce(x, op=hvd.Sum, prescale_factor=2, postscale_factor=0.25),
        hvd.allreduce_(x.clone(), op=hvd.Max),
        hvd.allreduce(x.int()),
        hvd.allgather(x[: 2 * me.rank]),
        hvd.broadcast(x, me.size - 1),
        hvd.broadcast_(x.to(torch.int8), 0),
        hvd.reducescatter(x, op=hvd.Sum),
        hvd.reducescatter(x[:1], op=hvd.Sum),
        hvd.alltoall(x[: sum(splits)], splits)[0],
        *hvd.grouped_allreduce(small, op=hvd.Sum),
        *hvd.grouped_allgather(small),
        *hvd.grouped_reducescatter(small, op=hvd.Sum),
    ]


def assert_equal(me, results, expected):
    for number, (result, wanted) in enumerate(zip(results, expected, strict=True)):
        assert result.device == me.device and torch.equal(result.cpu(), wanted), number


def like_the_cpu(me, stays):
    x = whole_numbers(me.rank, 7, 333)
    on_gpu, model = x.to(me.device), mlp(me.device, seed=me.rank)
    hvd.allreduce(on_gpu)  # The proof of peer access copies its patterns.
    with no_copies(me) if stays else contextlib.nullcontext():
        results = all_calls(me, on_gpu)
        hvd.broadcast_parameters(model.state_dict(), 0)
        hvd.SyncBatchNorm(333, affine=False, track_running_stats=False)(on_gpu)
    assert_equal(me, results, all_calls(me, x))
    assert_equal(me, model.parameters(), mlp().parameters())


@pytest.mark.everyday
@pytest.mark.ci(on="gpus")
def test_inside_one_host_nothing_is_copied_to_the_host(job):
    run(job, like_the_cpu, True, environment={"SIMGPU_DEVICES": "3"}, hosts="aaa")


@pytest.mark.parametrize(
    ("hosts", "environment"),
    [
        ("a", {}),
        ("ab", {}),
        ("aa", {"SIMGPU_PEER_ACCESS": "0"}),
        ("aa", {"SIMGPU_PEER_ACCESS": "0", "SIMGPU_IPC": "0"}),
    ],
    ids=["alone", "two hosts", "pinned", "no shared memory"],
)
def test_all_other_ways_give_the_same_results(job, hosts, environment):
    run(job, like_the_cpu, False, hosts=hosts, environment=environment)


def large_calls(me):
    def calls(x):
        splits = [len(x) - 5, 5] if me.rank == 0 else [1, 0]
        return [
            hvd.allreduce(x, op=hvd.Sum),
            hvd.allgather(x[: len(x) if me.rank else 9]),
            hvd.broadcast(x, 1),
            hvd.reducescatter(x, op=hvd.Sum),
            hvd.alltoall(x[: sum(splits)], splits)[0],
        ]

    x = whole_numbers(me.rank, LARGE)
    assert_equal(me, calls(x.to(me.device)), calls(x))


@pytest.mark.parametrize("hosts", ["aa", "ab"])
def test_tensors_that_are_larger_than_the_buffers(job, hosts):
    run(job, large_calls, hosts=hosts)


def in_streams(me):
    module = torch.get_device_module(me.device)
    streams = [module.Stream(me.device) for _ in range(2)]
    for step in range(3):
        handles = {}
        for number in (0, 1) if me.rank else (1, 0):
            with module.stream(streams[number]):
                x = torch.zeros(500, device=me.device)
                if number == me.rank:
                    keep_busy(me)
                x += step + number + me.rank
                start = hvd.allgather_async if number else hvd.allreduce_async
                handles[number] = start(x, name=str(number))
                del x
                torch.full((500,), -1.0, device=me.device)  # It would take that memory.
        assert hvd.synchronize(handles[0]).cpu().tolist() == [step + 0.5] * 500
        assert hvd.synchronize(handles[1]).cpu().tolist() == [step + 1] * 500 + [step + 2] * 500


@pytest.mark.ci(on="gpus")
def test_a_call_reads_its_tensor_behind_what_is_in_its_stream(job):
    run(job, in_streams)


def beside_others(me):
    os.environ.update(NCCL_HOSTID=f"rank-{me.rank}", NCCL_NET="Socket", NCCL_SOCKET_IFNAME="lo")
    backend = "nccl" if me.device.type == "cuda" else "simnccl"
    dist.init_process_group(backend, timeout=datetime.timedelta(seconds=60))
    word, x = torch.zeros(1, device=me.device), torch.full((500,), me.rank + 1.0, device=me.device)
    dist.all_reduce(word)
    model = Given(me.device)
    optimizer = distributed(model, "preset:lean")
    for step in range(3):
        hvd.synchronize(hvd.allreduce_async(torch.zeros(1)))
        # One rank's kernel of NCCL runs until the other rank has the results of these calls.
        names = "abc" if me.rank else "cba"
        handles = [hvd.allreduce_async(x, name=name) for name in names]
        results = [hvd.synchronize(handle) for handle in handles] if me.rank else []
        dist.all_reduce(word)
        results = results or [hvd.synchronize(handle) for handle in handles]
        assert all(result.cpu().tolist() == [1.5] * 500 for result in results)

        handle = hvd.allgather_async(x, name="around") if me.rank else None
        train(model, optimizer, me.rank, [step])
        handle = hvd.allgather_async(x, name="around") if handle is None else handle
        assert hvd.synchronize(handle).cpu().tolist() == [1] * 500 + [2] * 500
    dist.destroy_process_group()


def test_calls_in_different_orders_beside_nccl_and_an_exchange(job):
    run(job, beside_others, hosts="aa")


def uneven(me):
    x = torch.ones(20_000, device=me.device)
    if me.rank == 0:  # Rank 1 joins before it has used its GPU.
        assert hvd.allreduce(x, op=hvd.Sum).cpu().allclose(torch.ones(20_000), atol=1)
        assert hvd.allreduce(x[:3], op=hvd.Max).cpu().tolist() == [1] * 3
    hvd.join()
    keep_busy(me)
    handle = hvd.allreduce_async(x[:3], op=hvd.Sum, name="before the join")
    hvd.join()
    assert hvd.synchronize(handle).cpu().tolist() == [2] * 3

    with pytest.raises(hvd.HorovodInternalError, match="shape"):
        hvd.allreduce(x[: me.rank + 1], name="shapes")
    alone = hvd.add_process_set([1])
    if alone.included():
        assert hvd.allgather(x[:2], process_set=alone).cpu().tolist() == [1, 1]
    assert hvd.allreduce(x[:1], op=hvd.Sum, name="afterwards").item() == 2


@pytest.mark.parametrize("hosts", ["aa", "ab"])
def test_joins_mismatches_and_process_sets(job, hosts):
    variables = {"HOROVOD_DYNAMIC_PROCESS_SETS": "1", "TERSUM_SUM_COMPRESSOR": "fp16"}
    run(job, uneven, hosts=hosts, environment=variables)


def on_two_gpus(me):
    devices = [torch.device(me.device.type, (me.rank + step) % 2) for step in range(2)]
    for device in devices:
        x = torch.full((3,), me.rank + 1.0, device=device)
        for result, wanted in (hvd.allreduce(x), [1.5] * 3), (hvd.allgather(x[:1]), [1, 2]):
            assert result.device == device and result.cpu().tolist() == wanted


def test_a_rank_may_have_tensors_on_several_gpus(job, device):
    if torch.get_device_module(device).device_count() < 2:
        pytest.skip("needs 2 GPUs")
    run(job, on_two_gpus)


def one_dies(me, calls_before):
    init()
    x = torch.ones(500, device=me.device)
    for _ in range(calls_before):
        hvd.allreduce(x)
    hvd.barrier()
    if me.rank == 1:
        hvd.allreduce_async(x)
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(hvd.HorovodInternalError):
        while True:
            hvd.allreduce(x)


@pytest.mark.parametrize("calls_before", [0, 1])
def test_a_dead_rank_fails_the_calls(job, calls_before):
    results = job(one_dies, calls_before, backend=None, hosts="aa", may_die=[1])
    assert results == [None, -signal.SIGKILL]
