"""What TERSUM_AUTO takes of a process and its host, and what it leaves to the program.

With pytest's -s, the long tests print the amounts that a job takes (docs/design/resources.md).
"""

import collections
import contextlib
import ctypes
import functools
import gc
import importlib
import multiprocessing.util
import os
import re
import resource
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from linked_hosts import run_on_hosts
from rank_processes import collect_until
from unchanged import LEAN, LEFT, TAKEN, batch, run, train, wrapped

pytestmark = pytest.mark.long

CLONE_NEWNS = 0x20000
MB = 1_000_000


def descriptors():
    """Counts this process's descriptors by their kind."""
    kinds = collections.Counter()
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            kinds[re.sub(r":?\[\d+\]|[-/]\d+", "", os.readlink(path))] += 1
    return kinds


def total(counter):
    return sum(counter.values())


def limit_to(free):
    """Leaves this process so many free descriptors."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (total(descriptors()) + free, hard))


def enter_container(folder, rank):
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    script = f"mount --make-rprivate / && mount --bind {folder} /dev/shm"
    subprocess.run(["sh", "-c", script], check=True)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))


@contextlib.contextmanager
def container(folder, size):
    """Yields a `before` that gives all ranks 1,024 descriptors, and one /dev/shm of this size."""
    if os.geteuid() != 0:
        pytest.skip("a mount namespace needs root")
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", folder], check=True)
    try:
        yield functools.partial(enter_container, folder)
    finally:
        subprocess.run(["umount", "-l", folder], check=True)


def evaluate(model):
    with torch.no_grad():
        for number in range(2):
            model(batch(number))


def evaluates_trains_and_loads(rank, size):
    """Returns the bytes in /dev/shm before the loaders, and while each holds one batch."""
    model = wrapped("fsdp2")
    evaluate(model)
    train(model)
    before = shutil.disk_usage("/dev/shm").used
    dist.barrier()
    options = {"batch_size": None, "num_workers": 1, "multiprocessing_context": "fork"}
    for _ in torch.utils.data.DataLoader([torch.ones(size // 4)], timeout=60, **options):
        train(model, range(2))
        loaded = shutil.disk_usage("/dev/shm").used
        dist.barrier()
    return before, loaded


@pytest.mark.parametrize(("hosts", "room", "batches"), [("aab", 4, 3), ("aaaabbbb", 64, 48)])
def test_the_loaders_of_a_container_get_all_of_its_shared_memory(tmp_path, hosts, room, batches):
    with container(tmp_path, f"{room}m") as before:
        size = batches * MB // len(hosts)
        outcome = run(evaluates_trains_and_loads, size, auto=LEAN, hosts=hosts, before=before)
    assert "takes over the weights" in outcome.said and "gradients of" in outcome.said
    assert LEFT not in outcome.said
    assert all(before == 0 and loaded >= batches * MB for before, loaded in outcome.results)


def trains(rank):
    train(wrapped("ddp"))


@pytest.mark.parametrize("segments", ["unnamed", "named"])
def test_a_full_dev_shm_matters_only_if_the_user_puts_segments_there(tmp_path, segments):
    variables = {"UCX_POSIX_USE_PROC_LINK": "n" if segments == "named" else "y"}
    with container(tmp_path, "64k") as before:
        (tmp_path / "other").write_bytes(bytes(64 << 10))
        said = run(trains, auto=LEAN, hosts="aab", before=before, environment=variables).said
    assert (TAKEN if segments == "unnamed" else "only 0 MB of /dev/shm are free") in said
    assert "firewall" not in said


@pytest.mark.parametrize("size", ["4k", "1m"])
def test_shared_memory_that_runs_out_is_named_as_the_cause(tmp_path, size):
    with container(tmp_path, size):
        variables = {"UCX_POSIX_DIR": str(tmp_path)}
        said = run(trains, auto=LEAN, hosts="aab", environment=variables).said
    assert LEFT in said and "shared memory may have run out" in said and "firewall" not in said


def opens_files_later(rank, free):
    """Only rank 1 is short of descriptors. Returns what the rank holds at the end."""
    model = wrapped("ddp")
    if rank == 1:
        limit_to(free)
    train(model)
    dist.barrier()
    with contextlib.ExitStack() as files:
        for _ in range(free - 1):
            files.enter_context(open(os.devnull))
    return total(descriptors()), [one.name for one in threading.enumerate()]


@pytest.mark.ci(only=["100"])
@pytest.mark.parametrize("free", [3, 20, 100, 280])
def test_a_job_with_few_descriptors_keeps_them_all_and_is_told_why(free):
    ours, plain = (run(opens_files_later, free, auto=auto) for auto in (LEAN, None))
    assert f"{LEFT} on rank 1, only {free} file descriptors are free" in ours.said
    assert "ulimit -n" in ours.said and "firewall" not in ours.said
    assert ours.results == plain.results


def runs_out_while_it_connects(rank, free):
    model = wrapped("ddp")
    with mock.patch("tersum.torch._trial.resources.shortage", return_value=""):
        if rank == 1:
            limit_to(free)
        train(model)


@pytest.mark.parametrize("free", range(2, 31))
def test_connections_that_run_out_of_descriptors_name_that_cause(free):
    variables = {"TERSUM_JOIN_TIMEOUT_MS": "3000"}
    said = run(runs_out_while_it_connects, free, auto=LEAN, hosts="aab", environment=variables).said
    assert LEFT in said and "ulimit -n" in said
    assert "firewall" not in said and "/dev/shm" not in said


def uses_up_descriptors(rank, kind):
    model = wrapped(kind)
    train(model, range(2))
    limit_to(0)
    with contextlib.ExitStack() as files:
        with contextlib.suppress(OSError):
            while True:
                files.enter_context(open(os.devnull))
        train(model, range(12))
        dist.barrier()
        multiprocessing.util._run_finalizers(100)  # the launcher's end


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_job_that_is_taken_over_goes_on_without_a_free_descriptor(kind):
    said = run(uses_up_descriptors, kind, auto=LEAN, hosts="aabb").said
    assert TAKEN in said and "Traceback" not in said


def decides_twice(rank, trial_fails):
    """Returns how often the rank has connected again. The first model must keep working."""
    groups, teacher = sys.modules["tersum.torch._groups"], wrapped("fsdp2")
    evaluate(teacher)
    with torch.no_grad():
        loss = teacher(batch(0))
    with contextlib.ExitStack() as patches:
        join = patches.enter_context(mock.patch.object(groups, "join", wraps=groups.join))
        if trial_fails:
            patches.enter_context(mock.patch("tersum.torch._trial.STALL_SECONDS", 1))
        if trial_fails and rank == 1:
            name = "tersum.torch._trial.tersum.TersumSide._try_gradients"
            patches.enter_context(mock.patch(name, side_effect=KeyError("planted")))
        train(wrapped("fsdp2"))
    with torch.no_grad():
        assert teacher(batch(0)) == loss
    return join.call_count


@pytest.mark.parametrize("trial_fails", [False, True])
def test_a_second_decision_uses_the_connections_of_the_first(trial_fails):
    outcome = run(decides_twice, trial_fails, auto=LEAN)
    assert outcome.results == [0, 0] and "takes over the weights" in outcome.said
    assert ("planted" if trial_fails else "gradients of") in outcome.said


def status(name):
    return int(re.search(rf"{name}:\s*(\w+)", Path("/proc/self/status").read_text())[1])


def holdings():
    threads = [(path / "comm").read_text().strip() for path in Path("/proc/self/task").iterdir()]
    files = map(os.path.realpath, Path("/proc/self/fd").iterdir())
    sockets = {name.rpartition("[")[2][:-1] for name in files}
    tables = [Path("/proc/self/net", name).read_text() for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables for line in table.splitlines()[1:]]
    ports = [int(row[1][-4:], 16) for row in rows if row[3] == "0A" and row[9] in sockets]
    memory = {name: status(name) // 1000 for name in ("RssAnon", "RssShmem")}
    found = {"descriptors": descriptors(), "threads": threads, "ports": ports, "MB": memory}
    return {name: collections.Counter(its) for name, its in found.items()}


def takes_stock(rank):
    model = wrapped("ddp")
    model(batch(0))
    before = holdings()
    train(model)
    dist.barrier()
    return {name: its - before[name] for name, its in holdings().items()}


def on_networks(*call, environment, **options):
    return run_on_hosts(*call, environment={**environment, "TERSUM_EMULATE": ""}, **options)


@pytest.mark.parametrize(
    ("hosts", "threads"), [("ab", 1), ("ab", 8), ("aabb", 1), ("aaaabbbb", 1), ("aaaabbbb", 8)]
)
def test_a_takeover_holds_no_more_descriptors_than_it_has_expected(hosts, threads):
    variables = {"TERSUM_COMPRESSOR": LEAN, "TERSUM_THREADS": str(threads)}
    outcome = run(takes_stock, auto=LEAN, hosts=hosts, start=on_networks, environment=variables)
    peers = len(hosts) // 2
    flows = 2 * peers * min(12, 32 // peers) + 5 * threads * (threads > 1)
    resources = importlib.import_module("tersum.torch._trial.resources")
    expected = resources.descriptors_for([len(hosts)])
    for rank, held in enumerate(outcome.results):
        print(f"rank {rank} holds {total(held['descriptors'])} descriptors: {held}")
        assert 0 < total(held["descriptors"]) <= expected + flows


def gains_nothing(rank):
    model = wrapped("ddp")
    before = holdings()
    plain = sys.modules["tersum.torch._attach.estimates.choices"].PLAIN
    with mock.patch("tersum.torch._attach.estimates.choices.best_of", return_value=plain):
        train(model)
    dist.barrier()
    names = "descriptors", "threads", "ports"
    collect_until(lambda: all(holdings()[name] == before[name] for name in names))
    return [holdings()[name] - before[name] for name in names]


def test_a_job_that_is_left_alone_after_the_trial_gets_all_back():
    outcome = run(gains_nothing, auto=LEAN, hosts="aab")
    assert f"{LEFT} there is no clear speedup" in outcome.said
    assert outcome.results == [[{}, {}, {}]] * 3


def allocated():
    """Returns the bytes that malloc() has handed out."""

    class Figures(ctypes.Structure):
        _fields_ = [("values", ctypes.c_size_t * 10)]

    function = ctypes.CDLL(None).mallinfo2
    function.restype = Figures
    values = function().values
    return values[4] + values[7]  # hblkhd and uordblks


def trains_in_new_groups(rank, count):
    """Returns the allocated MB, the descriptors and the resident MB after each training."""
    gc.disable()  # A large process collects its old objects that rarely.
    found = []
    for number in range(count):
        dist.barrier()
        dist.destroy_process_group()
        store = dist.FileStore(f"store-{number}", 2)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
        train(wrapped("fsdp2"), range(2))
        found.append((allocated() // MB, total(descriptors()), status("RssAnon") // 1000))
    return found


def test_memory_and_descriptors_are_bounded_over_a_hundred_process_groups():
    outcome = run(trains_in_new_groups, 100, auto=LEAN, timeout=1200)
    assert outcome.said.count(TAKEN) == 100
    for found in outcome.results:
        print("after 1, 10, 20, ... groups:", found[0], *found[9::10])
        early, late = ([min(its) for its in zip(*part)] for part in (found[10:20], found[90:]))
        assert late[0] - early[0] < 8 and late[1] <= early[1]
        assert late[2] - early[2] < 100  # Each arena of malloc() keeps some free memory.


def test_the_connections_of_destroyed_groups_do_not_pile_up():
    for found in run(trains_in_new_groups, 4, auto=LEAN).results:
        assert found[-1][1] < found[1][1] + 20
