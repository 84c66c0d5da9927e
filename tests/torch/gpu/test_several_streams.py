"""Each entry gives the same bits if the model's hooks run on several streams, of which one lags."""

import os
import time
from unittest import mock

import pytest
import tersum.horovod.torch as hvd
import tersum.torch
import torch
import torch.distributed as dist
from branches import SIZE, STEPS, Branch, compare_streams, weights_of
from gpu_support import TWO_HOSTS, keep_busy
from ports import free_port
from tersum.horovod._host import early
from tersum.torch import _compressed, _groups
from tersum.torch._feedback.clipping import Norms
from tersum.torch._frameworks.ddp import gradients as ddp
from tersum.torch._frameworks.fsdp1 import gradients as fsdp1
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

FEEDBACK = "qint:bits=8+ef"
# The small gradients are compressed, and two of them fill a message, which then leaves at once.
SMALL_MESSAGES = {
    "TERSUM_COMPRESS_MIN_BYTES": "1024",
    "TERSUM_BUCKET_BYTES": "16K",
    "TERSUM_DEVICE_SLICE_BYTES": "16K",
}


def sgd(model, **options):
    return torch.optim.SGD(model.parameters(), lr=10.0, **options)


def train(rank, model, optimizer, steps=range(STEPS), clip=None):
    for step in steps:
        optimizer.zero_grad()
        model(rank.rank, step).backward()
        if clip is not None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
    return weights_of(model)


def with_ddp(rank, model, spec, way):
    # DDP keeps the streams of a graph that is alive. Otherwise all its hooks run on one stream.
    graph = model(rank.rank, 0)
    model = DistributedDataParallel(model)
    del graph
    optimizer = sgd(model, momentum=0.5)
    tersum.torch.compress(model, spec, optimizer=optimizer)
    if way == "overlap":
        optimizer = tersum.torch.overlap(optimizer, model)
    return train(rank, model, optimizer, range(STEPS + 2), 0.01 if way == "clip" else None)


def with_early_submissions(rank, model):
    """Each five gradients go to the exchange before their bucket is full, as 4 MiB would."""
    batches = []

    class Early(ddp.Early):
        def __init__(self, parts, hand_over):
            super().__init__(parts, hand_over)
            self._enough = 5 * 4 * SIZE
            self._hand_over = lambda: lambda ready: (batches.append(len(ready)), hand_over(ready))

    with mock.patch.object(ddp, "Early", Early):
        result = with_ddp(rank, model, "none", "plain")
    assert set(batches) == {5}
    return result


@mock.patch.object(fsdp1, "_LEAST_WINDOW_BYTES", 0)  # the window then holds two gradients
def with_fsdp1(rank, model, spec, weights):
    policy = ModuleWrapPolicy([Branch])
    model = FullyShardedDataParallel(model, auto_wrap_policy=policy, device_id=rank.device)
    tersum.torch.compress(model, spec, weights=weights)
    return train(rank, model, sgd(model))


def with_fsdp2(rank, model, spec, weights):
    mesh = dist.init_device_mesh(rank.device.type, (rank.size,))
    for module in (*model.branches, model):
        fully_shard(module, mesh=mesh)
    tersum.torch.compress(model, spec, weights=weights)
    return train(rank, model, sgd(model))


def with_sync(rank, model):
    optimizer = sgd(model)
    tersum.torch.sync(model, optimizer, "streaming-diloco:steps=2,fragments=2,delay=1")
    return train(rank, model, optimizer)


def with_demo(rank, model):
    return train(rank, model, tersum.torch.DeMo(model, lr=0.1))


ENTRIES = {
    "ddp": (with_ddp, FEEDBACK, "clip"),
    "ddp_early": (with_early_submissions,),
    "overlap": (with_ddp, "sign+ef", "overlap"),
    "fsdp1": (with_fsdp1, "none", "delta"),
    "fsdp2": (with_fsdp2, FEEDBACK, "delta"),
    "fsdp2_quantised": (with_fsdp2, "none", "qint:bits=8"),
    "sync": (with_sync,),
    "demo": (with_demo,),
}


def compare(rank, entry):
    compare_streams(rank, *ENTRIES[entry], ties=entry == "overlap")


@pytest.mark.ci(only=["ddp", "overlap", "fsdp1", "fsdp2"])
@pytest.mark.parametrize("entry", ENTRIES)
def test_in_a_process_group(job, entry):
    job(compare, entry, hosts=TWO_HOSTS, environment=SMALL_MESSAGES)


def with_elastic(rank, model, ports):
    optimizer, root = sgd(model), f"127.0.0.1:{ports.pop()}"
    place = {"join": root} if rank.rank else {"listen": root}
    job = tersum.torch.elastic(model, optimizer, min_ranks=2, **place)
    tersum.torch.compress(model, FEEDBACK)
    result = train(rank, model, optimizer, job.steps(STEPS), clip=0.01)
    job.close()
    return result


def test_elastic(job):
    patient = {"TERSUM_HEARTBEAT_TIMEOUT_MS": "20000", "TERSUM_STATUS_PORT": "0"}
    patient["TERSUM_SECRET"] = "of the test"
    options = {"hosts": TWO_HOSTS, "backend": None, "environment": SMALL_MESSAGES | patient}
    job(compare_streams, with_elastic, [free_port(), free_port()], **options)


class Doubling(hvd.compression.Compressor):
    """A user's compressor, whose gradients go through Horovod's named calls."""

    @staticmethod
    def compress(tensor):
        return tensor * 2, None

    @staticmethod
    def decompress(tensor, ctx):
        return tensor / 2


def with_horovod(rank, model, options):
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)
    return train(rank, model, optimizer, range(STEPS + 1))


def late_opening(*arguments, propose=early._propose):
    """The gradients of the first hooks then wait, and another thread submits them."""
    time.sleep(0.02)
    return propose(*arguments)


@mock.patch.object(early, "_propose", late_opening)
def compare_horovod(rank, options):
    os.environ.pop("LOCAL_RANK", None)  # it counts only with LOCAL_WORLD_SIZE
    hvd.init()
    compare_streams(rank, with_horovod, options)
    hvd.barrier()
    hvd.shutdown()


@pytest.mark.ci(only=["groups"])
@pytest.mark.parametrize(
    "options",
    [
        {"groups": 3, "compression": hvd.Compression.fp16},
        {"gradient_predivide_factor": 2.0},
        {"groups": 3, "compression": Doubling},
    ],
    ids=["groups", "predivide", "named_calls"],
)
def test_horovod(job, options):
    job(compare_horovod, options, hosts=TWO_HOSTS, backend=None)


def receive_on_another_stream(rank):
    """The buffer is cleared on a stream that lags, and the result is awaited on another one."""
    backend, side = _groups.backend_of(), torch.Stream(rank.device)
    for _ in range(2):
        values = torch.full((SIZE,), 7.0, device=rank.device)
        if rank.rank == 0:
            _compressed.compressed_send(backend, values, 1, "none").wait()
        else:
            keep_busy(rank.device, 200)
            work = _compressed.compressed_receive(backend, values.zero_(), 0, "none")
            with side:
                work.wait()
        torch.accelerator.synchronize()
    return values.cpu().unique().tolist()


def test_a_compressed_message_comes_after_the_work_of_the_receivers_stream(job):
    assert job(receive_on_another_stream, hosts=TWO_HOSTS) == [[7], [7]]


def norms_from_another_stream(rank):
    side, squares = torch.Stream(rank.device), []
    for value in 1.0, 2.0:
        norms, values = Norms(), torch.full((4,), value, device=rank.device)
        side.wait_stream(torch.accelerator.current_stream())
        with side:
            keep_busy(rank.device, 100)
            norms.add_arrived(values, 1)
        squares.append(norms.settle()[1])
    return squares


@pytest.mark.ci
def test_clipping_waits_for_the_streams_that_compute_its_norms(job):
    assert job(norms_from_another_stream, ranks=1, backend=None) == [[4, 16]]
