"""ProcessGroupTersum(compressor=...) under torchft's Manager and a real lighthouse."""

import contextlib
import datetime
import gc
import os
import signal
import socket
import threading
import weakref

import pytest
import rank_processes
import torch
import torch.distributed as dist
from linked_hosts import link_bytes, run_on_hosts
from torch import nn

torchft = pytest.importorskip("torchft")
rank_processes.preload("tersum.torchft", "torchft.checkpointing.pg_transport")

from tersum.torchft import ProcessGroupTersum  # noqa: E402
from torchft.checkpointing.pg_transport import PGTransport  # noqa: E402
from torchft.coordination import LighthouseServer  # noqa: E402
from torchft.local_sgd import DiLoCo, LocalSGD  # noqa: E402

pytestmark = pytest.mark.long

LONG = datetime.timedelta(seconds=60)
STEPS, KILL = 120, 50


def tcp_store(host="127.0.0.1"):
    return dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)


@contextlib.contextmanager
def managed(me, folder, group, state=dict, load=lambda _: None, host="127.0.0.1", **options):
    """This replica's Manager. Rank 0 has the lighthouse, whose quorums need two replicas."""
    socket.gethostname = lambda: host  # where the groups of torchft's nightly build meet
    board, store = dist.FileStore(str(folder / "board"), -1), tcp_store(host)
    if me.rank == 0:
        lighthouse = LighthouseServer(
            bind=f"{host}:0", min_replicas=2, join_timeout_ms=100, heartbeat_timeout_ms=60_000
        )
        board.set("lighthouse", f"http://{host}:{lighthouse.address().rsplit(':', 1)[1]}")
    manager = torchft.Manager(
        pg=group,
        min_replica_size=1,
        load_state_dict=load,
        state_dict=state,
        replica_id=f"replica_{me.rank}",
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        hostname=host,
        lighthouse_addr=board.get("lighthouse").decode(),
        checkpoint_transport=PGTransport(group, LONG, me.device),
        **options,
    )
    yield manager
    if board.add("ended", 1) == 2:
        board.set("both have ended", "")
    board.wait(["both have ended"])
    manager.shutdown()
    group.shutdown()


def samples(seed, count):
    """Labels that a linear model draws by chance."""
    teacher = torch.randn(32, 10, generator=torch.Generator().manual_seed(0)) / 2
    generator = torch.Generator().manual_seed(1 + seed)
    inputs = torch.randn(count, 32, generator=generator)
    return inputs, (inputs @ teacher).softmax(1).multinomial(1, generator=generator)[:, 0]


def network(device="cpu"):
    torch.manual_seed(0)
    layers = nn.Linear(32, 384), nn.ReLU(), nn.Linear(384, 384), nn.ReLU(), nn.Linear(384, 10)
    return nn.Sequential(*layers).to(device)


def loss_of(model, seed, count=32, device="cpu"):
    inputs, labels = samples(seed, count)
    return nn.functional.cross_entropy(model(inputs.to(device)), labels.to(device))


def weights_of(model):
    return torch.cat([one.detach().flatten().cpu() for one in model.parameters()])


def example_loop(me, folder, compressor):
    """As in torchft's train_ddp.py. Replica 1 is killed in a step, and 2 takes its place."""
    board = dist.FileStore(str(folder / "board"), -1)
    if me.rank == 2:
        board.wait(["killed"])
    model, group = network(), ProcessGroupTersum(LONG, compressor=compressor)
    adam = torch.optim.AdamW(model.parameters(), fused=True)

    def load(state):
        model.load_state_dict(state[0])
        adam.load_state_dict(state[1])

    def state():
        return model.state_dict(), adam.state_dict()

    with managed(me, folder, group, state, load, f"10.9.0.{me.rank + 1}") as manager:
        wrapped = torchft.DistributedDataParallel(manager, model, bucket_cap_mb=0.1)
        optimizer, dropped = torchft.Optimizer(manager, adam), []
        while (step := manager.current_step()) < STEPS:
            adam.param_groups[0]["lr"] = 2e-3 * (1 - step / STEPS)
            optimizer.zero_grad()
            if (me.rank, step) == (1, KILL):
                manager.wait_quorum()
                board.set("killed", str(link_bytes()))
                os.kill(os.getpid(), signal.SIGKILL)
            loss_of(wrapped, 1 + 2 * step + bool(me.rank)).backward()
            optimizer.step()
            dropped += [step] * (manager.current_step() == step)
        sent = link_bytes() + (me.rank == 2) * int(board.get("killed"))
    assert dropped == ([KILL] if me.rank == 0 else [])
    return weights_of(model), loss_of(model, 0, 4096).item(), sent


@pytest.mark.long
def test_the_example_loop_outlives_a_kill_with_a_sixth_of_the_bytes_and_the_dense_loss(tmp_path):
    losses, sent = [], []
    for compressor in None, "preset:lean":
        (folder := tmp_path / str(len(sent))).mkdir()
        survivor, killed, newcomer = run_on_hosts(
            example_loop, folder, compressor, hosts="abc", backend=None, may_die=[1]
        )
        assert killed == -signal.SIGKILL and torch.equal(survivor[0], newcomer[0])
        losses.append(survivor[1])
        sent.append(survivor[2] + newcomer[2])
    print(f"losses {losses}, bytes {sent}")
    assert sent[1] <= 2 * STEPS * survivor[0].nbytes / 6 <= sent[0] / 6
    assert losses[0] < 0.6 * loss_of(network(), 0, 4096).item()
    assert losses[1] == pytest.approx(losses[0], rel=0.01)


def error_of(result, exact):
    return float((result - exact).norm() / exact.norm())


def inner_steps(me, model, inner):
    for step in range(2):
        inner.zero_grad()
        loss_of(model, 2 * step + me.rank, device=me.device).backward()
        inner.step()


def change_by_diloco(me, manager, **options):
    model = network(me.device)
    inner, outer = (torch.optim.SGD(model.parameters(), rate) for rate in (0.1, 1))
    manager._load_state_dict_fns.clear()  # a Manager takes only one DiLoCo
    manager._user_state_dicts.clear()
    with DiLoCo(manager, [model], inner, outer, sync_every=2, pin_memory=False, **options):
        inner_steps(me, model, inner)
    return weights_of(model) - weights_of(network())


def change_by_local_sgd(me, manager):
    model = network(me.device)
    with LocalSGD(manager, model, inner := torch.optim.SGD(model.parameters(), 0.1), 2):
        inner_steps(me, model, inner)
    return weights_of(model) - weights_of(network())


def gradients_by_hsdp(me, manager, group, replicas):
    """With the hook that torchtitan sets."""
    model, mesh = network(me.device), dist.init_device_mesh(me.device.type, (1,))
    for module in model[0], model[2], model:
        torch.distributed.fsdp.fully_shard(module, mesh=mesh)
        module.set_all_reduce_hook(lambda own: dist.all_reduce(own, dist.ReduceOp.AVG, replicas))
    manager.start_quorum()
    with group.compressed():
        loss_of(model, me.rank, device=me.device).backward()
    assert manager.should_commit()
    return torch.cat([one.grad.to_local().flatten().cpu() for one in model.parameters()])


def check_what_stays_exact(me, manager, group):
    ramp = torch.arange(2048.0, device=me.device)
    cases = [(ramp[:1023], "SUM"), (ramp.long(), "SUM"), (ramp.double(), "SUM"), (ramp, "MAX")]
    before = group.statistics()
    manager.start_quorum()
    for values, operator in cases:
        own = values * (me.rank + 1)
        assert manager.allreduce(own, reduce_op=getattr(dist.ReduceOp, operator)).wait()
        assert torch.equal(own, values * (3 if operator == "SUM" else 2))
    assert manager.allreduce(weight := nn.Parameter(ramp.clone()), False, dist.ReduceOp.SUM).wait()
    assert torch.equal(weight, 2 * ramp) and manager.should_commit()
    size = sum(values.nbytes for values, _ in cases) + ramp.nbytes
    grown = {name: count - before[name] for name, count in group.statistics().items()}
    assert grown == {"compressed_calls": 0, "bypassed_calls": 5} | dict.fromkeys(
        ["sent_bytes", "dense_bytes", "bypassed_bytes"], size
    )


def other_loops(me, folder):
    dist.init_process_group("tersum", store=dist.HashStore(), rank=0, world_size=1)
    group, results = ProcessGroupTersum(compressor="preset:lean"), []
    with managed(me, folder, group, use_async_quorum=False, init_sync=False) as manager:
        replicas = torchft.process_group.ManagedProcessGroup(manager)
        replicas.register("replicas")
        for loop in (
            lambda: gradients_by_hsdp(me, manager, group, replicas),
            lambda: change_by_diloco(me, manager),
            lambda: change_by_diloco(me, manager, use_bucketization=True),
        ):
            with group.uncompressed():
                exact = loop()
            before = group.statistics()
            results.append(loop())
            assert 0.03 < error_of(results[-1], exact) < 0.25
            grown = {name: count - before[name] for name, count in group.statistics().items()}
            assert grown["dense_bytes"] == exact.nbytes
            assert exact.nbytes / 8 < grown["sent_bytes"] < exact.nbytes / 7
        results.append(change_by_local_sgd(me, manager))
        assert error_of(results[-1], exact) < 1e-4
        check_what_stays_exact(me, manager, group)
    return results


def test_hsdp_and_diloco_are_compressed_and_weights_counts_and_flags_are_not(job, tmp_path):
    first, second = job(other_loops, tmp_path, hosts="ab", backend=None)
    assert all(map(torch.equal, first, second))


def failures(me, port):
    group, quorums, noise = ProcessGroupTersum(LONG, "preset:lean"), iter(range(99)), []
    values = torch.randn(8192, generator=torch.Generator().manual_seed(0))

    def start(count=8192):
        with group.compressed():
            own = values[:count].to(me.device, copy=True)
            return group.allreduce([own], dist.AllreduceOptions())

    def configure():
        dist.barrier()
        group.configure(f"127.0.0.1:{port}/{next(quorums)}", "replica", me.rank, 2)
        (result,) = start().get_future().wait()
        assert group.errored() is None and error_of(result.cpu(), 2 * values) < 0.2
        noise.append(result.cpu() - 2 * values)
        dist.barrier()
        return weakref.ref(group._quorum.compressed)

    def fails(wait, words=None):
        with pytest.raises(dist.DistBackendError, match=words):
            wait()
        assert group.errored() is not None

    first = configure()
    if me.rank == 0:  # a replica that hangs, and comes late
        group.set_timeout(datetime.timedelta(milliseconds=100))
        fails(start().get_future().wait, "Timed out")
        group.set_timeout(LONG)
    dist.barrier()
    fails(lambda: start().wait())
    configure()
    for count in 8192, 4096:  # another thread aborts a call
        if me.rank == 0:
            (timer := threading.Timer(0.1, group.abort)).start()
            fails(lambda count=count: start(count).wait())
            timer.join()
        dist.barrier()
        fails(lambda count=count: start(count).wait())
        configure()
    fails(lambda: start(2048 + me.rank).wait(), "rank 0 called all_reduce of 2048 .* of 2049")
    last = configure()
    assert (torch.corrcoef(torch.stack(noise)) - torch.eye(len(noise))).abs().max() < 0.1
    group.shutdown()
    assert last() is None and group.statistics()["sent_bytes"] > len(noise) * values.nbytes / 8
    dist.barrier()
    gc.collect()
    return first() is None


@pytest.mark.skipif(not hasattr(ProcessGroupTersum, "configure"), reason="this torchft lacks it")
def test_failed_calls_raise_and_the_next_quorum_draws_new_numbers(job):
    store = tcp_store()
    assert job(failures, store.port, hosts="ab") == [True, True]


@pytest.mark.parametrize("spec", ["preset:small", "lean+warmup=5", "powersgd", "ecq", "laen"])
def test_a_compressor_with_state_is_refused_with_the_remedy(spec):
    with pytest.raises(ValueError, match='stateless compressor: "preset:lean"'):
        ProcessGroupTersum(compressor=spec)
