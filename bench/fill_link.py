"""Says how much of a host's link some ways of averaging fill, and what CPU time that takes.

bench/netlab -r 200mbit -f 40mbit -- python3 bench/fill_link.py 8 all_reduce preset:lean
bench/netlab -r none -- python3 bench/fill_link.py 256 socket all_reduce none

The first argument is the size in MiB. A way is `all_reduce`, `reduce_scatter`, a compressor's spec
for a gradient exchange, or `socket`: two hosts send each other bytes over two plain connections.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import select
import socket
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy
import numpy.typing
import tersum

GRADIENTS = 16
BYTES_PER_CALL = 1 << 20
Values = numpy.typing.NDArray[numpy.float32]
Step = Callable[[], object]


def interface_bytes() -> int:
    """What this host has sent, with all headers."""
    lines = Path("/proc/net/dev").read_text(encoding="utf-8").splitlines()
    return next(int(line.split()[9]) for line in lines if line.split()[0] == "eth0:")


def cpu_seconds() -> dict[str, float]:
    """Of each thread of this process."""
    threads = Path("/proc/self/task").iterdir()
    return {one.name: int((one / "schedstat").read_text().split()[0]) / 1e9 for one in threads}


def swap(sending: socket.socket, receiving: socket.socket, values: Values, into: Values) -> None:
    unsent, unfilled = values.data.cast("B"), into.data.cast("B")
    while unsent or unfilled:
        ready = select.select([receiving] * bool(unfilled), [sending] * bool(unsent), [])
        if ready[0]:
            unfilled = unfilled[receiving.recv_into(unfilled[:BYTES_PER_CALL]) :]
        if ready[1]:
            unsent = unsent[sending.send(unsent[:BYTES_PER_CALL], socket.MSG_DONTWAIT) :]


@contextlib.contextmanager
def plain_sockets(world: tersum.Communicator, values: Values) -> Iterator[Step]:
    if world.size != 2:
        raise SystemExit("the way `socket` takes two ranks")
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if world.rank == 0:
        with socket.create_server(address) as server:
            world.barrier()
            pair = [server.accept()[0] for _ in range(2)]
    else:
        world.barrier()
        pair = [socket.create_connection(address) for _ in range(2)][::-1]
    into = numpy.empty_like(values)
    with pair[0], pair[1]:
        yield lambda: swap(pair[0], pair[1], values, into)


@contextlib.contextmanager
def step_of(way: str, world: tersum.Communicator, values: Values) -> Iterator[Step]:
    if way == "socket":
        with plain_sockets(world, values) as step:
            yield step
    elif way == "all_reduce":
        yield lambda: world.all_reduce(values, op="average", may_spoil=True)
    elif way == "reduce_scatter":
        shard = numpy.empty(values.size // world.size, "float32")
        yield lambda: world.reduce_scatter(values[: shard.size * world.size], shard)
    else:
        gradients = {f"g{i}": one for i, one in enumerate(numpy.array_split(values, GRADIENTS))}
        exchange = tersum.GradientExchange(world, gradients, way, in_place=True)

        def exchange_all() -> None:
            for name in reversed(gradients):
                exchange.submit(name, gradients[name])
            exchange.wait()
            exchange.commit()

        with contextlib.closing(exchange):
            yield exchange_all


def measure(world: tersum.Communicator, step: Step, steps: int) -> str:
    step()
    times, cpu_before, sent_before = [], cpu_seconds(), interface_bytes()
    for _ in range(steps):
        world.barrier()
        begin = time.perf_counter()
        step()
        world.barrier()
        times.append(time.perf_counter() - begin)
    sent, seconds = interface_bytes() - sent_before, statistics.median(times)
    cpu = [(now - cpu_before.get(name, 0)) / sent * 1e9 for name, now in cpu_seconds().items()]
    return (
        f"{1e3 * seconds:.0f} ms, {sent / steps / 1e6:.2f} MB, "
        f"{8e-6 * sent / steps / seconds:.1f} Mbit/s; CPU seconds for each GB sent: "
        f"{max(cpu):.2f} in the busiest thread, {sum(cpu):.2f} in all"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("megabytes", type=float)
    parser.add_argument("ways", nargs="+")
    parser.add_argument("--steps", type=int, default=5)
    options = parser.parse_args()
    with tersum.Communicator() as world:
        random = numpy.random.default_rng(world.rank)
        values = random.standard_normal(int(options.megabytes * 2**18), numpy.float32)
        for way in options.ways:
            with step_of(way, world, values) as step:
                print(f"{way}: {measure(world, step, options.steps)}", flush=True)
        world.barrier()


if __name__ == "__main__":
    main()
