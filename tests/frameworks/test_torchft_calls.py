"""Which calls ProcessGroupTersum compresses, what it counts, and how it reports failures."""

import datetime
import types

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks

torchft = pytest.importorskip("torchft")

pytestmark = pytest.mark.skipif(
    hasattr(torchft.process_group, "ReconfigureOptions"), reason="it has no configure()"
)

LONG = datetime.timedelta(seconds=60)
FINE = 1 + 2**-12  # The compressor "fp16" rounds this to 1.


def options(operator):
    made = dist.AllreduceOptions()
    made.reduceOp = getattr(dist.ReduceOp, operator)
    return made


def check_choice_and_counters(group):
    def reduced(operator, count=1024, dtype=torch.float32):
        values = torch.full((count,), FINE, dtype=dtype)
        work = group.allreduce([values], options(operator))
        assert work.wait() and work.is_completed()
        return values.unique().item()

    assert (reduced("SUM"), reduced("AVG", 2048)) == (3, 1)
    assert (reduced("SUM", 1023), reduced("MAX", 1536)) == (3 * FINE, FINE)
    with pytest.raises(KeyError), group.uncompressed():
        with group.uncompressed():
            assert reduced("SUM", 1536) == 3 * FINE
        assert reduced("SUM", 1536) == 3 * FINE
        raise KeyError
    assert reduced("SUM", 1536, torch.float64) == 3 * FINE and reduced("AVG", 3072) == 1
    counters = group.statistics()
    exact, compressed = 4 * (1023 + 5 * 1536) * 4 // 3, 4 * 6144 * 4 // 3  # as in a ring of three
    # A rank sends its 6144 halves to two peers at most, and not less than in a ring.
    assert compressed / 2 <= counters.pop("sent_bytes") - exact <= 2 * 2 * 6144
    calls = {"compressed_calls": 3, "bypassed_calls": 5}
    assert counters == {**calls, "bypassed_bytes": exact, "dense_bytes": exact + compressed}


def from_ddp_hook(group, values):
    """Calls torchft's hook with a stand-in for the Manager, and returns the reduced tensors."""

    def allreduce(tensor):
        work = group.allreduce([tensor], options("SUM"))
        assert work.is_completed()
        future = types.SimpleNamespace(_fut=work.get_future())
        return types.SimpleNamespace(wait=work.wait, get_future=lambda: future)

    manager = types.SimpleNamespace(allreduce=allreduce)
    bucket = types.SimpleNamespace(buffer=lambda: values)
    return torchft.DistributedDataParallel._comm_hook(manager, bucket).wait()


def calls(me, port):
    from tersum.torchft import ProcessGroupTersum

    for arguments in ["fp16"], [LONG, 4]:
        with pytest.raises(TypeError, match="compressor"):
            ProcessGroupTersum(*arguments)
    group = ProcessGroupTersum(LONG, "fp16")
    with pytest.raises(dist.DistBackendError, match="not configured"):
        from_ddp_hook(group, torch.ones(4))
    group.configure(f"127.0.0.1:{port}/first", "replica", me.rank, 3)
    with group.compressed():
        check_choice_and_counters(group)
    before = group.statistics()
    dist.barrier()
    group.configure(f"127.0.0.1:{port}/second", "replica", me.rank, 3)
    assert group.statistics() == before
    assert from_ddp_hook(group, torch.full((1024,), FINE))[0].unique() == 3
    assert group.errored() is None
    dist.barrier()
    from_ddp_hook(group, torch.ones(2048 + me.rank))  # The step is dropped, without an exception.
    assert isinstance(group.errored(), dist.DistBackendError)
    group.abort()
    from_ddp_hook(group, torch.ones(4))
    assert group.errored() is not None
    with pytest.raises(dist.DistBackendError, match="not configured"):
        group.allreduce([torch.ones(4)], options("SUM"))
    for name, compressor, rank, size in (me.rank, "fp16", 0, 1), ("plain", " none", me.rank, 3):
        group = ProcessGroupTersum(LONG, compressor)
        group.configure(f"127.0.0.1:{port}/{name}", "replica", rank, size)
        assert from_ddp_hook(group, torch.full((1024,), FINE))[0].unique() == size * FINE
        assert group.statistics()["compressed_calls"] == 0
        dist.barrier()
        group.shutdown()


def averages_weights(me, port):
    from tersum.torchft import ProcessGroupTersum

    group = ProcessGroupTersum(LONG, "fp16")
    group.configure(f"127.0.0.1:{port}/weights", "replica", me.rank, 2)
    layer = torch.nn.Linear(1024, 1, bias=False)
    torch.nn.init.constant_(layer.weight, FINE)
    group.allreduce([layer.weight.data], options("AVG")).wait()
    assert layer.weight.unique() == FINE
    assert from_ddp_hook(group, torch.full((1024,), FINE))[0].unique() == 2
    manager = types.SimpleNamespace(
        allreduce=lambda tensor: group.allreduce([tensor], options("SUM")).wait()
    )
    torchft.ddp.PureDistributedDataParallel(manager, layer)(torch.full((1024,), FINE)).backward()
    assert layer.weight.grad.unique() == 2
    dist.barrier()
    group.shutdown()


def test_weights_that_the_program_averages_stay_exact_while_gradients_are_compressed():
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    run_ranks(averages_weights, store.port, ranks=2, backend="gloo")


@pytest.mark.long
def test_only_large_sums_are_compressed_and_the_hook_of_ddp_never_raises_a_failure():
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    run_ranks(calls, store.port, ranks=3, backend="gloo")
