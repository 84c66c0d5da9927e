"""Samples a second under torchft or elastic(), on emulated hosts whose replicas are killed.

    bench/long_link.py --hosts 3 --mbit 100 80 python3 bench/torch/pace.py --every 30

It also runs under bench/netlab, whose links have no delay. Each host has one replica of a small
transformer, which sleeps in each step for a GPU's work. Under torchft they meet on Gloo, or on
Tersum with --compressor; --elastic takes elastic() in its place. Those of all hosts but the first
get SIGKILL in turn, and start again at once, with PyTorch loaded. The clock starts at the first
step that all replicas have taken part in.
"""

from __future__ import annotations

import argparse
import datetime
import importlib
import itertools
import multiprocessing
import os
import socket
import time
from typing import Any

import tersum.torch
import torch
import torch._dynamo  # optimizers import it, which takes seconds: once for all lives
import torch.distributed as dist
from tersum.compare.text import Model, batch_of, read_text
from torch import nn

torchft: Any = importlib.import_module("torchft")
FORK = multiprocessing.get_context("fork")
TEXT, LETTERS = read_text()
LONG = datetime.timedelta(hours=1)


def place() -> tuple[int, int, str, int]:
    """This host's number, that of all hosts, and the first one's address and port."""
    rank, hosts, port = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "MASTER_PORT"))
    return rank, hosts, os.environ["MASTER_ADDR"], port


def own_address() -> str:
    """On the way to the first host. Nothing is sent."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect(place()[2:])
        return str(probe.getsockname()[0])


def group_of(options: argparse.Namespace) -> Any:
    timeout = datetime.timedelta(seconds=options.timeout)
    if options.compressor is None:
        return torchft.ProcessGroupGloo(timeout)
    return importlib.import_module("tersum.torchft").ProcessGroupTersum(timeout, options.compressor)


def manager_of(model: nn.Module, adam: Any, store: Any, options: argparse.Namespace) -> Any:
    def load(state: Any) -> None:
        model.load_state_dict(state[0])
        adam.load_state_dict(state[1])

    rank, _, first, port = place()
    socket.gethostname = lambda: store.host  # newcomers fetch their checkpoint by this name
    return torchft.Manager(
        pg=group_of(options),
        min_replica_size=1,
        load_state_dict=load,
        state_dict=lambda: (model.state_dict(), adam.state_dict()),
        replica_id=f"replica_{rank}",
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
        hostname=store.host,
        lighthouse_addr=f"http://{first}:{port + 1}",
    )


def report(way: str, model: nn.Module, samples: int, begin: float) -> None:
    count, pace = (
        sum(one.numel() for one in model.parameters()),
        samples / (time.monotonic() - begin),
    )
    print(f"{way}, {place()[1]} hosts, {count} parameters: {pace:.2f} samples a second", flush=True)


def member(options: argparse.Namespace, model: nn.Module, adam: Any, data: torch.Generator) -> None:
    """A replica under elastic()."""
    rank, hosts, first, port = place()
    os.environ["TERSUM_SECRET"] = "of the benchmark"
    where: Any = {"join" if rank else "listen": f"{first}:{port + 2}"}
    job = tersum.torch.elastic(model, adam, **where)
    tersum.torch.compress(model, options.compressor or "none")
    begin, samples = 0.0, 0
    for _ in job.steps():
        if begin and time.monotonic() > begin + options.seconds:
            return report(f"elastic() with {options.compressor or 'none'}", model, samples, begin)
        adam.zero_grad()
        backward(options, model, data)
        adam.step()
        samples += options.batch * len(job._steps._remaining)  # those who have taken part
        if rank == 0 and not begin and len(job._steps._remaining) == hosts:
            dist.TCPStore(first, port).set("begun", "")
            begin, samples = time.monotonic(), 0


def backward(options: argparse.Namespace, model: nn.Module, data: torch.Generator) -> None:
    inputs, labels = batch_of(TEXT, options.batch, data)
    time.sleep(options.sleep)
    nn.functional.cross_entropy(model(inputs).flatten(0, 1), labels.flatten()).backward()


def replica(options: argparse.Namespace, life: int) -> None:
    """Trains until it is killed; on the first host, until it has printed the result."""
    rank, hosts, first, port = place()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = Model(LETTERS, width=options.width, layers=options.layers)
    adam = torch.optim.AdamW(model.parameters(), 1e-3, fused=True)
    data = torch.Generator().manual_seed(life * hosts + rank)
    if options.elastic:
        return member(options, model, adam, data)
    store = dist.TCPStore(own_address(), 0, is_master=True, wait_for_workers=False)
    manager = manager_of(model, adam, store, options)
    optimizer = torchft.Optimizer(manager, adam)
    begin, before = 0.0, 0
    while not begin or time.monotonic() < begin + options.seconds:
        optimizer.zero_grad()
        backward(options, model, data)
        # One bucket. With Gloo, the hook of torchft's own DDP raises when a step has failed.
        gradients: Any = [parameter.grad for parameter in model.parameters()]
        manager.allreduce(bucket := nn.utils.parameters_to_vector(gradients)).wait()
        nn.utils.vector_to_parameters(bucket, gradients)
        optimizer.step()
        if rank == 0 and not begin and manager.num_participants() == hosts:
            dist.TCPStore(first, port).set("begun", "")
            begin, before = time.monotonic(), manager.batches_committed()
    samples = (manager.batches_committed() - before) * options.batch
    report(f"torchft on {options.compressor or 'Gloo'}", model, samples, begin)
    manager.shutdown(wait=False)


def lighthouse(options: argparse.Namespace) -> None:
    """With the store through which hosts hear of the beginning and the end."""
    _, _, first, port = place()
    servers = [
        importlib.import_module("torchft.coordination").LighthouseServer(
            bind=f"{first}:{port + 1}",
            min_replicas=2,
            join_timeout_ms=60_000,
            heartbeat_timeout_ms=options.heartbeat_ms,
        ),
        dist.TCPStore(first, port, is_master=True, wait_for_workers=False),
    ]
    while servers:
        time.sleep(60)


def started(function: Any, *arguments: Any) -> Any:
    process = FORK.Process(target=function, args=arguments, daemon=True)
    process.start()
    return process


def run_first_host(options: argparse.Namespace) -> int:
    _, hosts, first, port = place()
    started(lighthouse, options)
    board = dist.TCPStore(first, port, timeout=LONG)
    process = started(replica, options, 0)
    process.join()
    board.set("begun", "")  # also if the replica has failed
    board.set("ended", "")
    board.wait([f"left {rank}" for rank in range(1, hosts)])
    time.sleep(1)  # the last answers are still on their way
    return int(process.exitcode)


def run_other_host(options: argparse.Namespace) -> int:
    rank, hosts, first, port = place()
    board = dist.TCPStore(first, port, timeout=LONG)
    process = started(replica, options, 0)
    board.wait(["begun"])
    begin, kills = time.monotonic(), itertools.count(rank - 1, hosts - 1)
    kill = next(kills)
    while process.is_alive() and not board.check(["ended"]):
        if options.every and time.monotonic() > begin + (kill + 0.5) * options.every:
            process.kill()
            process, kill = started(replica, options, kill + 1), next(kills)
        time.sleep(0.1)
    status = process.exitcode or 0
    process.kill()
    board.add(f"left {rank}", 1)
    return status


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--width", type=int, default=128)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--batch", type=int, default=2, help="samples of a replica in a step")
    parser.add_argument("--sleep", type=float, default=0.1, help="seconds in each step")
    parser.add_argument("--seconds", type=float, default=120, help="of the measurement")
    parser.add_argument("--every", type=float, default=0, help="seconds between kills; 0: none")
    parser.add_argument("--compressor", help='such as preset:lean; "none" is Tersum without one')
    parser.add_argument("--elastic", action="store_true", help="in place of torchft")
    parser.add_argument("--timeout", type=float, default=5, help="of the group, in seconds")
    parser.add_argument("--heartbeat-ms", type=int, default=1000, help="torchft's default: 5000")
    options = parser.parse_args()
    if options.compressor is not None and not options.elastic:
        importlib.import_module("tersum.torchft")
    return (run_other_host if place()[0] else run_first_host)(options)


if __name__ == "__main__":
    raise SystemExit(main())
