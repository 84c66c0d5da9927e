"""tersum.torchft under torchft's Manager and a real lighthouse."""

import datetime
import os
import signal

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks

torchft = pytest.importorskip("torchft")

# After 0.2 torchft calls reconfigure() in place of configure(), and takes PyTorch's own groups.
RECONFIGURES = hasattr(torchft.process_group, "ReconfigureOptions")
LONG = datetime.timedelta(seconds=60)


def tcp_store():
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


def replica(rank, folder, is_native):
    """Replicas 0 and 1 begin. Replica 0 is killed in a step; then replica 2 starts and heals.

    Replica 1 has the lighthouse. Its threads read the environment, so it would crash in pytest's
    process, which writes to that.
    """
    from tersum.torchft import ProcessGroupTersum
    from torchft.checkpointing.pg_transport import PGTransport
    from torchft.coordination import LighthouseServer

    board = dist.FileStore(str(folder / "board"), -1)
    if rank.rank == 1:
        lighthouse = LighthouseServer(
            bind="127.0.0.1:0", min_replicas=1, join_timeout_ms=60_000, heartbeat_timeout_ms=3_000
        )
        board.set("lighthouse", "http://127.0.0.1:" + lighthouse.address().rsplit(":", 1)[1])
    board.set(f"imported {rank.rank}", "")
    board.wait([f"imported {other}" for other in range(rank.size)])
    if rank.rank == 2:
        board.wait(["alone"])
    model = torch.nn.Linear(4096, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    group, store = ProcessGroupTersum(LONG), tcp_store()
    if is_native:
        alone = {"store": dist.HashStore(), "rank": 0, "world_size": 1}
        dist.init_process_group("tersum", enable_reconfigure=True, timeout=LONG, **alone)
        group = dist.group.WORLD
    manager = torchft.Manager(
        pg=group,
        min_replica_size=1,
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        replica_id=f"replica_{rank.rank}",
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        hostname="127.0.0.1",
        lighthouse_addr=board.get("lighthouse").decode(),
        checkpoint_transport=PGTransport(group, LONG, torch.device("cpu")),
        use_async_quorum=False,
    )
    optimizer = torchft.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1))
    steps, together = [], 0  # members, the weight's change, whether the step has failed
    while together < 3:
        optimizer.zero_grad()
        before = model.weight[0, 0].item()
        members = manager.num_participants()
        if rank.rank == 0 and sum(step[0] == 2 for step in steps) == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        model(torch.full((1, 4096), 2.0**rank.rank)).sum().backward()
        manager.allreduce(model.weight.grad).wait()
        optimizer.step()
        steps.append((members, before - model.weight[0, 0].item(), bool(manager.errored())))
        if rank.rank == 1 and members == 1 and any(step[2] for step in steps):
            board.set("alone", "")
        together += steps[-1] == (2, 3, False)
    board.set(f"done {rank.rank}", "")
    board.wait(["done 1", "done 2"])
    manager.shutdown()
    group.shutdown()
    return steps, model.weight.detach()


@pytest.mark.parametrize("is_native", [False, True] if RECONFIGURES else [False])
def test_training_outlives_a_killed_replica_and_heals_a_new_one(tmp_path, is_native):
    results = run_ranks(replica, tmp_path, is_native, ranks=3, backend=None, may_die=[0])
    killed, (steps, weight), (_, healed) = results
    assert killed == -signal.SIGKILL
    since_both = steps[steps.index((2, 1.5, False)) :]
    assert list(dict.fromkeys(since_both)) == [
        (2, 1.5, False),  # the average of replicas 0 and 1
        (2, 0, True),  # the step of the kill counts for nothing
        (1, 2, False),
        (2, 3, False),  # that of replicas 1 and 2
    ]
    assert torch.equal(weight, healed) and weight.unique().numel() == 1


def contract(rank, port):
    from tersum.torchft import ProcessGroupTersum

    def total():
        values = torch.tensor([rank.rank + 1.0])
        group.allreduce([values], dist.AllreduceOptions()).wait()
        return values.item()

    group = ProcessGroupTersum(LONG)
    group.configure(f"127.0.0.1:{port}/first", "replica", rank.rank, 2)
    assert (total(), group.size(), group.errored()) == (3, 2, None)
    dist.barrier()
    if rank.rank == 0:
        group.set_timeout(datetime.timedelta(milliseconds=100))
        with pytest.raises(dist.DistBackendError, match="Timed out"):
            total()
        assert group.errored() is not None
        group.set_timeout(LONG)
    dist.barrier()
    group.abort()
    assert group.errored() is not None
    group.configure(f"127.0.0.1:{port}/second", "replica", 1 - rank.rank, 2)
    assert (total(), group.errored()) == (3, None)
    dist.barrier(dist.new_group([0, 1]))
    group.shutdown()
    dist.barrier(dist.new_group([0, 1]))


@pytest.mark.long
@pytest.mark.skipif(RECONFIGURES, reason="this torchft has no configure()")
def test_it_recovers_from_timeout_and_abort_beside_a_default_group():
    store = tcp_store()
    run_ranks(contract, store.port)


def with_other_names(_):
    import importlib
    import sys

    from torchft import ddp, local_sgd

    diloco = local_sgd._StreamingDiLoCoFragment
    for kind, name in (diloco, "_average_grads"), (ddp.DistributedDataParallel, "_comm_hook"):
        for is_alias in False, True:
            sys.modules.pop("tersum.torchft", None)
            with pytest.MonkeyPatch.context() as patch:
                patch.delattr(kind, name)
                if is_alias:  # the stack shows the new name
                    patch.setattr(kind, name, local_sgd.LocalSGD._average, raising=False)
                with pytest.raises(ImportError, match=rf"{name}\(\) to tell weights from"):
                    importlib.import_module("tersum.torchft")
    importlib.import_module("tersum.torchft").ProcessGroupTersum(compressor="preset:lean")


@pytest.mark.long
def test_a_torchft_without_the_callers_that_tersum_knows_is_refused():
    run_ranks(with_other_names, ranks=1, backend=None)
