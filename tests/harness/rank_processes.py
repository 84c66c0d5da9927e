"""Runs a function as the ranks of a job, each in a process of its own.

The processes are forked from a server that has imported PyTorch, so a job starts in milliseconds.
"""

import ctypes
import dataclasses
import datetime
import faulthandler
import functools
import gc
import importlib.metadata
import multiprocessing
import multiprocessing.connection
import multiprocessing.forkserver
import os
import pickle
import time
import traceback
import warnings
from unittest import mock

from ports import free_port

# Counting GPUs through CUDA would leave it unusable in forked processes.
os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
_context = multiprocessing.get_context("forkserver")
_preloaded = []


def preload(*modules):
    """The ranks begin with these modules imported. Call it before the first job."""
    _preloaded.extend(modules)
    _context.set_forkserver_preload(_preloaded)


_ON_GLOO = bool(os.environ.get("RANKS_ON_GLOO"))  # as in the everyday tests
preload("rank_server", "rank_processes", "pytest", "torch", "torch._dynamo")
preload("torch.distributed.fsdp", "torch.distributed.checkpoint")
preload("tersum.torch" if _ON_GLOO else "tersum.torch._backend", "warm_tersum")


def collect_until(condition):
    """Collects garbage until the condition holds, and returns whether it does in the end.

    On a GPU, autograd's thread lets go of a backward pass a little after that has returned."""
    for _ in range(200):
        gc.collect()
        if condition():
            return True
        time.sleep(0.05)
    return False


@functools.cache
def has_own_backend():
    """Whether this PyTorch can have the backend "tersum". Else jobs that name it get Gloo."""
    release = importlib.metadata.version("torch").split(".")[:2]
    return tuple(map(int, release)) >= (2, 11)


def _start_server():
    """Unless it runs. Older Pythons do not hand it their path, which it needs for this folder."""
    folders = os.environ.get("PYTHONPATH"), os.path.dirname(os.path.abspath(__file__))
    with mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join(filter(None, folders))):
        multiprocessing.forkserver.ensure_running()


@dataclasses.dataclass(frozen=True)
class Rank:
    """What the function of a job gets as its first argument."""

    rank: int
    size: int
    device: object  # torch.device


def _check_contexts(device_type):
    """A rank may have used only the GPUs that it has chosen: see tests/simgpu/README.md."""
    if device_type == "simgpu":
        importlib.import_module("torch").simgpu.check_contexts()


def _rank_main(pipes, function, arguments, environment, device_type, backend, timeouts):
    pipe, errors = pipes
    with errors:  # the present test's, for capfd; the server has that of the first test
        os.dup2(errors.fileno(), 2)
    gc.freeze()  # or each full collection copies all pages with the server's objects
    gc.enable()
    os.environ.update(environment)
    if "NETWORK_NAMESPACE" in environment:
        with open(environment["NETWORK_NAMESPACE"]) as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    group_timeout, timeout = timeouts
    faulthandler.enable()
    faulthandler.dump_traceback_later(timeout - 1)  # says where a rank hangs
    try:
        import torch
        import torch.distributed as dist

        warnings.filterwarnings("ignore", message=".*Failed to initialize NumPy.*")
        torch.set_num_threads(1)
        rank, size = int(environment["RANK"]), int(environment["WORLD_SIZE"])
        device = torch.device("cpu")
        if device_type != "cpu":
            device = torch.device(device_type, rank % torch.accelerator.device_count())
            torch.accelerator.set_device_index(device.index)
        if backend == "tersum" and (_ON_GLOO or not has_own_backend()):
            backend = "gloo"
        if backend is not None:
            dist.init_process_group(backend, timeout=datetime.timedelta(seconds=group_timeout))
        result = (True, pickle.dumps(function(Rank(rank, size, device), *arguments)))
        if dist.is_initialized():
            dist.destroy_process_group()
        _check_contexts(device_type)
    except BaseException:  # pytest's failures are no Exceptions
        result = (False, traceback.format_exc())
    pipe.send(result)
    if result[0]:  # it ends without Python's exit handlers, which a slower rank takes for a death
        pipe.poll(20)
        _check_contexts(device_type)  # Connections end in the background.


def _collect(pipes, processes, may_die, timeout):
    """The ranks' results. After a failure the others get a moment to say what they saw."""
    results, failures = [None] * len(pipes), []
    waiting = dict(zip(pipes, range(len(pipes))))
    deadline = time.monotonic() + timeout
    while waiting:
        ready = multiprocessing.connection.wait(waiting, max(0, deadline - time.monotonic()))
        if not ready:
            failures.append(f"ranks {sorted(waiting.values())} have not ended")
            break
        for pipe in ready:
            rank = waiting.pop(pipe)
            try:
                passed, value = pipe.recv()
            except EOFError:
                processes[rank].join()
                results[rank] = processes[rank].exitcode
                if rank in may_die:
                    continue
                passed, value = False, f"ended with status {results[rank]}"
            if passed:
                results[rank] = pickle.loads(value)
            else:
                failures.append(f"rank {rank}: {value}")
                deadline = min(deadline, time.monotonic() + 3)
    assert not failures, "\n".join(failures)
    return results


def run_ranks(
    function,
    *arguments,
    ranks=2,
    device="cpu",
    backend="tersum",
    hosts=None,
    networks=None,
    environment=None,
    may_die=(),
    group_timeout=120,
    timeout=180,
):
    """Calls function(Rank, *arguments) on all ranks, and returns what each has returned.

    function: one at the top level of its module. Tensors in its result must be on the CPU.
    device: "cpu", "cuda" or "simgpu"; rank r gets GPU r modulo their number.
    backend: of the default process group; None: the function makes one itself.
    hosts: a letter for each rank's host, like "aabb"; None: all share one, unless they share a GPU.
    networks: the file of each host's network namespace, by its letter: see linked_hosts.py.
    may_die: ranks that may end without a result. Their exit status stands in its place.
    Raises AssertionError if a rank fails, crashes or takes more than `timeout` seconds.
    """
    if hosts is not None:
        ranks = len(hosts)
    elif device != "cpu":
        import torch

        if torch.get_device_module(device).device_count() < ranks:
            hosts = [f"host-{rank}" for rank in range(ranks)]
    common = {
        "WORLD_SIZE": str(ranks),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "TERSUM_INTERFACE": "lo",
        "GLOO_SOCKET_IFNAME": "lo",
    }
    _start_server()
    pipes, processes = [], []
    try:
        for rank in range(ranks):
            own = {**common, "RANK": str(rank), **(environment or {})}
            if hosts is not None:
                own["TERSUM_HOST_ID"] = hosts[rank]
            if networks is not None:
                own["NETWORK_NAMESPACE"] = networks[hosts[rank]]
            reader, writer = _context.Pipe()
            with writer, multiprocessing.connection.Connection(os.dup(2)) as errors:
                work = (function, arguments, own, device, backend, (group_timeout, timeout))
                processes.append(
                    _context.Process(target=_rank_main, args=((writer, errors), *work))
                )
                processes[-1].start()
            pipes.append(reader)
        results = _collect(pipes, processes, may_die, timeout)
        for pipe in pipes:
            pipe.close()
        for rank, process in enumerate(processes):
            process.join(timeout)
            assert rank in may_die or process.exitcode == 0, f"rank {rank}: {process.exitcode=}"
        return results
    finally:
        for process in processes:
            process.kill()
            process.join()
