"""compress() and the launcher are two ways to one reducer, and both are good guests."""

import copy
import datetime
import gc
import os
import pickle
import subprocess
import sys
import time
from pathlib import Path

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from ports import free_port
from rank_processes import run_ranks
from tersum import _patches
from tersum.torch import _launcher
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]
SMALL, TINY = "preset:small", "preset:tiny"


def run(function, *arguments, method=None, backend="gloo", **variables):
    """With a method the launcher is installed."""
    if method is not None:
        variables["TERSUM_COMPRESSOR"] = method
    options = {"backend": backend, "environment": variables, "group_timeout": 40}
    return run_ranks(_rank, function, arguments, method is not None, **options)


def _rank(rank, function, arguments, is_launched):
    if is_launched:
        _launcher.install()
    return function(rank.rank, *arguments)


def mlp():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64), nn.Linear(64, 4))


def loss_of(model, rank, step):
    x = torch.randn(16, 64, generator=torch.Generator().manual_seed(1000 * step + rank))
    return (model(x) - x[:, :4].sin()).square().mean()


def train(model, optimizer, rank, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        optimizer.step()


def weights(model):
    return [getattr(p, "to_local", p.detach)().flatten().tolist() for p in model.parameters()]


def clipped(rank, kind, spec=None, follow=True):
    model = mlp()
    if kind == "fsdp2":
        fully_shard(model)
    else:
        wrap = {"fsdp1": FullyShardedDataParallel, "ddp": DistributedDataParallel}[kind]
        model = wrap(model, **{"device_id": torch.device("cpu")} if kind == "fsdp1" else {})
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=1)
    if spec:
        tt.compress(model, spec, optimizer=optimizer, follow=follow)
    for step in range(8):
        optimizer.zero_grad()
        scaler.scale(loss_of(model, rank, step) * (1e3 if step == 4 else 1)).backward()
        scaler.unscale_(optimizer)
        if kind == "fsdp1":
            model.clip_grad_norm_(0.3)
        else:
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        scaler.step(optimizer)
        scaler.update()
    return weights(model)


@pytest.mark.ci(only=["ddp-preset:tiny"])
@pytest.mark.parametrize(
    ("kind", "spec"), [("ddp", SMALL), ("ddp", TINY), ("fsdp2", TINY), ("fsdp1", TINY)]
)
def test_compress_gives_the_bits_of_the_launcher(kind, spec):
    launched = run(clipped, kind, method=spec)
    assert run(clipped, kind, spec) == launched
    assert run(clipped, kind, spec, False) != launched


def with_habit(rank, habit):
    model = DistributedDataParallel(mlp())
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    if habit == "range test":
        first = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        optimizer.param_groups[0]["lr"] = 1.0
        train(model, optimizer, rank, range(50, 55))
        model.load_state_dict(first[0])
        optimizer.load_state_dict(first[1])
    for step in range(8):
        if habit == "alone" and step in (0, 3):
            if rank == 0:
                with model.no_sync():
                    loss_of(model, 0, 99).backward()
                loss_of(model, 0, 99)
            dist.barrier()
        if habit == "resume" and step in (3, 6):
            saved = pickle.loads(pickle.dumps((model.state_dict(), optimizer.state_dict())))
            if step == 3:
                model = DistributedDataParallel(mlp())
                optimizer = torch.optim.AdamW(model.parameters(), 0.003)
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
            if rank == 0:
                loss_of(model, 0, 99)
            dist.barrier()
        if habit == "swap" and step in (2, 5):
            kept = copy.deepcopy(model.state_dict())
            model.module.load_state_dict(mlp().state_dict())
            pickle.dumps(optimizer.state_dict())
            model.load_state_dict(kept)
        train(model, optimizer, rank, [step])
    return torch.cat([p.detach().flatten() for p in model.parameters()])


@pytest.mark.parametrize("method", [SMALL, "preset:lean"])
def test_habits_change_nothing(method):
    right = run(with_habit, None, method=method)
    for habit in "range test", "alone", "swap", "resume":
        got = run(with_habit, habit, method=method)
        torch.testing.assert_close(got, right, rtol=0, atol=0, msg=habit)


def without_a_batch(rank):
    model = DistributedDataParallel(mlp())
    with model.join():
        train(model, torch.optim.SGD(model.parameters(), 0.1), rank, range(3 * rank))
    return weights(model)


def test_a_rank_may_have_no_batch_under_join():
    assert run(without_a_batch, method="none") == run(without_a_batch)


def folds(rank, ports, calls_compress):
    """Rank 1 frees its old models late, as the garbage collector may."""
    kept, results, files = [], [], []
    for port in ports:
        if port:
            timeout = datetime.timedelta(seconds=40)
            dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", timeout, 2, rank)
        model = DistributedDataParallel(mlp())
        if calls_compress:
            tt.compress(model, SMALL)
        optimizer = torch.optim.AdamW(model.parameters())
        train(model, optimizer, rank, range(4))
        if rank == 0:
            pickle.dumps(optimizer.state_dict())
        results.append(weights(model))
        kept += [model] * (rank and all(ports))
        dist.barrier()
        del model, optimizer
        if all(ports):
            dist.destroy_process_group()
        gc.collect(), gc.collect()
        time.sleep(0 if all(ports) else 0.3)
        files.append(len(os.listdir("/proc/self/fd")))
    assert all(one == results[0] for one in results)
    return files[-1] - files[1]


@pytest.mark.parametrize("method", [None, SMALL])
def test_one_model_after_another(method):
    options = {"method": method, "backend": None}
    assert run(folds, [free_port(), 0, 0, 0, 0], not method, **options)[0] < 2
    # If freeing a model waited for the other rank, the next group could not be made in time.
    run(
        folds, [free_port(), free_port()], not method, TERSUM_SHUTDOWN_TIMEOUT_MS="60000", **options
    )


def undone(rank):
    def functions():
        return sys.exit, DistributedDataParallel._pre_forward, dist.init_process_group

    before, hooks = functions(), list(sys.meta_path)
    os.environ.update(TERSUM_COMPRESSOR=SMALL, TERSUM_TORCH_ALL_CALLS="1")
    for _ in range(2):
        _launcher.install()
        assert all(new is not old for new, old in zip(functions(), before))
        assert "sys.exit" in tt.patches()
        tt.unpatch()
        assert (functions(), sys.meta_path, tt.patches()) == (before, hooks, [])
    model = DistributedDataParallel(mlp())
    train(model, torch.optim.SGD(model.parameters(), 0.1), rank, range(2))
    with pytest.raises(ValueError, match="has not been called"):
        tt.statistics(model)


def test_the_launcher_can_be_undone():
    run(undone)


def test_a_patch_under_that_of_another_library_falls_silent(monkeypatch):
    monkeypatch.setattr(_patches, "ALL", [])
    monkeypatch.setattr(os, "getlogin", lambda: "name")
    patch, calls = _patches.Patch("os", "getlogin", _patches._after), []
    remove = patch.add(calls.append)
    ours = os.getlogin
    os.getlogin = lambda: ours().upper()
    assert (os.getlogin(), calls) == ("NAME", ["name"])
    remove()
    assert (os.getlogin(), calls) == ("NAME", ["name"])
    with pytest.raises(RuntimeError, match=r"needs os\.gone, which this release"):
        _patches.Patch("os", "gone", _patches._after).add(print)


def test_the_manual_lists_every_patch():
    listed = (ROOT / "docs/design/patches.md").read_text(encoding="utf-8")
    names = {patch.name.rpartition(".")[2] for patch in _patches.ALL}
    assert [name for name in names if name not in listed] == []


WITHOUT_COMPILER = """
import sys, torch, torch.distributed as dist

def main(rank, port):
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
    import tersum.torch as tt
    for way in "launcher", "compress", "sync":
        torch.manual_seed(0)
        model = torch.nn.Linear(64, 64)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        if way == "sync":
            counted = tt.sync(model, optimizer, "local:steps=2")
        else:
            model = torch.nn.parallel.DistributedDataParallel(model)
        if way == "compress":
            counted = tt.compress(model, "preset:lean")
            tt.overlap(optimizer, model)
        for step in range(4):
            optimizer.zero_grad()
            model(torch.randn(4, 64) + rank).square().mean().backward()
            optimizer.step()
        counters = tt.statistics(model) if way == "launcher" else counted.statistics()
        assert 0 < counters["sent_bytes"] < 0.6 * counters["dense_bytes"], counters
    if rank == 0:
        try:
            dist.new_group([0], backend="tersum", use_local_synchronization=True)
        except ImportError as error:
            print(error)
    dist.destroy_process_group()

if __name__ == "__main__":
    torch.multiprocessing.spawn(main, (sys.argv[1],), 2)
"""


def test_it_trains_without_a_compiler_and_ends_quietly(tmp_path):
    (tmp_path / "train.py").write_text(WITHOUT_COMPILER)
    variables = {"PATH": str(tmp_path), "TORCH_EXTENSIONS_DIR": str(tmp_path / "modules")}
    variables.update(TERSUM_COMPRESSOR=SMALL, OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
    command = sys.executable, "-m", "tersum.torch", tmp_path / "train.py", str(free_port())
    done = subprocess.run(
        command, env={**os.environ, **variables}, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    assert "tersum: takes over" in done.stderr
    assert "frame #" not in done.stderr
    assert "need no compiler" in done.stdout
