"""compress() beside other backends, its counters, and the check of replicas."""

import time

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from small_models import Side, Sums, flat, mlp, sgd
from tersum.torch import _groups
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


def on_group(rank, members, backend):
    group = dist.new_group(members, backend=backend) if members else dist.group.WORLD
    if members and rank.rank not in members:
        with pytest.raises(ValueError, match="not a member"):
            _groups.backend_of(group)
        return
    side, results = Side(rank), []
    for is_compressed in (False, True):
        model = DistributedDataParallel(mlp().to(rank.device), process_group=group)
        if is_compressed:
            tt.compress(model, "none")
        results.append(side.train(model, sgd(model), range(3)))
    assert torch.equal(*results)
    assert tt.statistics(model)["slices"] >= 3
    assert len(tt.state_dict(model, all_ranks=True)["exchanges"]) == 2
    assert _groups.backend_of(group) is _groups.backend_of(group)


@pytest.mark.parametrize(
    ("world", "members", "backend", "debug"),
    [
        ("gloo", None, None, "OFF"),
        ("tersum", None, None, "DETAIL"),
        ("gloo", [0, 2], "gloo", "OFF"),
        ("tersum", [1, 2], "gloo", "OFF"),
    ],
)
def test_any_process_group(job, device, world, members, backend, debug):
    if device == "simgpu":
        pytest.skip("Gloo does not know the simulated GPU")
    job(with_debug, debug, world, members, backend, backend=None, ranks=3 if members else 2)


def with_debug(rank, debug, world, *arguments):
    dist.set_debug_level(getattr(dist.DebugLevel, debug))
    dist.init_process_group(world)
    dist.barrier()  # A rank that is no member would exit while the others still connect to it.
    on_group(rank, *arguments)


def pause(rank, fails):
    model = DistributedDataParallel(mlp())
    tt.compress(model, "preset:small")
    for _ in range(3):
        model(torch.ones(48)).sum().backward()
    loss = model(torch.ones(48)).sum()
    if rank.rank == 0 and fails:
        store = dist.distributed_c10d._get_default_store()
        while not store.check(["failed"]):
            time.sleep(0.05)
    elif fails:
        with pytest.raises(dist.DistBackendError, match="Timeout"):
            loss.backward()
        dist.distributed_c10d._get_default_store().set("failed", "1")
    else:
        time.sleep(3 if rank.rank == 0 else 0)
        loss.backward()


@pytest.mark.parametrize("backend", ["tersum", "gloo"])
def test_the_timeout_is_that_of_the_group(job, backend):
    job(pause, False, backend=backend, environment={"TERSUM_TIMEOUT_MS": "1500"})
    job(pause, True, backend=backend, group_timeout=8, timeout=60)


def counters(rank, dtype, spec):
    model = Side(rank).ddp(Sums(dtype))
    tt.compress(model, spec)
    assert set(tt.statistics(model).values()) == {0}
    for _ in range(3):
        model(1.0, 2.0).backward()
    return tt.statistics(model)


@pytest.mark.everyday
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_a_dense_exchange_reports_no_saving(job, dtype):
    for found in job(counters, dtype, "none"):
        assert found["steps"] == 3
        assert found["dense_bytes"] == 3 * 2 * 4096 * dtype.itemsize
        assert found["sent_bytes"] == pytest.approx(found["dense_bytes"], rel=0.02)


def only_sparse(rank):
    model = Side(rank).ddp(nn.Embedding(100, 8, sparse=True))
    tt.compress(model, "preset:small", clip=1.0)
    model(torch.tensor([1, 1, 2 + rank.rank], device=rank.device)).sum().backward()
    row = model.module.weight.grad.to_dense()[1]
    torch.testing.assert_close(row.cpu(), torch.full((8,), 2 / (40 * 2) ** 0.5))
    found = tt.statistics(model)
    assert found["sent_bytes"] == found["dense_bytes"] == found["bypassed_bytes"] == 2 * (8 + 32)
    tt.load_state_dict(model, tt.state_dict(model, all_ranks=True))


@pytest.mark.ci
def test_sparse_gradients_are_clipped_and_counted(job):
    job(only_sparse)


def drifting(rank):
    side = Side(rank)
    model = side.ddp(mlp(), find_unused_parameters=True)
    with pytest.raises(ValueError, match="check_every=0"):
        tt.compress(model, check_every=0)
    with pytest.raises(ValueError, match="clip='1'"):
        tt.compress(model, clip="1")
    with pytest.raises(TypeError, match="optimizer="):
        tt.compress(model, "preset:lean", torch.optim.SGD(model.parameters()))
    tt.compress(model, "preset:small", check_every=2)
    optimizer = sgd(model)
    with model.join():
        side.train(model, optimizer, range(4 - 2 * rank.rank))
    if rank.rank == 1:
        with torch.no_grad():
            model.module[2].bias[:2] = model.module[2].bias[:2].flip(0)
            model.module[4].weight += 1
    before = side.train(model, optimizer, [4])
    with pytest.raises(RuntimeError, match=r"2\.bias is not the same on rank 0 and rank 1"):
        side.train(model, optimizer, [5])
    assert torch.equal(flat(model.parameters()), before)


@pytest.mark.everyday
def test_the_check_of_replicas_names_the_first_parameter_that_differs(job):
    job(drifting)
