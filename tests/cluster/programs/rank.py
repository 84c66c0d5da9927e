"""A rank without PyTorch, which starts quickly. Its arguments are what it does, in that order."""

import contextlib
import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import numpy
import tersum

MARK = b"the weights of a secret model..."
NAMES = ["plain", 'say "hi"\\', "two\nlines $(reboot) \x1b[31m"]


def sums(world):
    for count in 1, 300_000:
        values = numpy.arange(count, dtype="float32") % 1000
        total = world.all_reduce(values * (world.rank + 1))
        assert (total == values * world.size * (world.size + 1) / 2).all()


def pairs(world):
    """Every rank sends to every other."""
    got = numpy.empty((world.size, 40_000), "int32")
    world.all_to_all(numpy.full_like(got, world.rank), got)
    assert (got == numpy.arange(world.size)[:, None]).all()


def digest(world):
    """Prints a hash of dense and compressed averages."""
    random, found = numpy.random.default_rng(world.rank), hashlib.sha256()
    for compressor in "none", "preset:lean":
        gradients = {f"g{n}": random.standard_normal(n, "float32") for n in (1_500_000, 70_001)}
        with contextlib.closing(tersum.GradientExchange(world, gradients, compressor)) as exchange:
            for name, gradient in gradients.items():
                exchange.submit(name, gradient)
            exchange.commit()
        for gradient in gradients.values():
            found.update(gradient)
    print(f"digest {found.hexdigest()}")


def marked(world):
    values = numpy.frombuffer(MARK * 10_000, "uint8").copy()
    assert world.broadcast(values, root=world.size - 1).tobytes() == MARK * 10_000


def idle(world, seconds):
    time.sleep(float(seconds))


def timed(world, megabytes):
    """Prints how long rank 0 takes to send so much to each other rank."""
    values = numpy.zeros(int(megabytes) * 1_000_000, "uint8")
    world.barrier()
    begin = time.monotonic()
    if world.rank == 0:
        for work in [world.send(values, r, async_op=True) for r in range(1, world.size)]:
            work.wait()
    else:
        world.receive(values, 0)
    world.barrier()
    print(f"took {time.monotonic() - begin} s")


def steps(world, count, stuck="-1", how="sleep", compressor="qint:bits=4+ef"):
    """Exchanges gradients. Rank `stuck` stands still before the last step, until `go` exists."""
    random = numpy.random.default_rng(world.rank)
    gradients = {name: numpy.empty(20_000, "float32") for name in NAMES}
    with contextlib.closing(tersum.GradientExchange(world, gradients, compressor)) as exchange:
        for step in range(int(count)):
            if step == int(count) - 1 and int(stuck) >= 0:
                world.barrier()
                print(f"pid {os.getpid()} is before the last step")
                if world.rank == int(stuck) and how == "stop":
                    time.sleep(0.5)  # its messages of the barrier leave
                    os.kill(os.getpid(), signal.SIGSTOP)
                while world.rank == int(stuck) and not Path("go").exists():
                    time.sleep(0.05)
            for name, gradient in gradients.items():
                gradient[:] = random.standard_normal(gradient.size)
                exchange.submit(name, gradient)
            exchange.commit()
            time.sleep(0.02)


def until_go(world):
    print("is running")
    while not world.all_reduce(numpy.array([Path("go").exists()], "int32"), op="min")[0]:
        time.sleep(0.02)


def late(world, calls):
    """Makes steps until `go` exists. A rank is late in each while there is a file late-RANK."""
    from tersum._library import DTYPES
    from tersum.horovod._job import Tensors, _Set

    values = numpy.empty(50_000, "float32")
    exchange = tersum.GradientExchange(world, {"w": values}, "none")
    named = _Set(0, range(world.size), world) if calls == "named" else None
    print("is running")
    is_over = False
    while not is_over:
        time.sleep(0.3 if Path(f"late-{world.rank}").exists() else 0.05)
        values[:] = Path("go").exists()
        if calls == "exchange":
            exchange.submit("w", values)
            exchange.commit()
        elif named is not None:
            address = [values.ctypes.data]
            tensors = Tensors(address, address, [DTYPES["float32"]], [values.shape])
            named.start("all_reduce", "w", tensors).wait()
        else:
            values[:] = world.all_reduce(values)
        is_over = values[0] > 0
    exchange.close()


def main():
    with tersum.Communicator() as world:
        for action in sys.argv[1:]:
            name, *arguments = action.split(":")
            globals()[name](world, *arguments)
        world.barrier()
        print(f"rank {world.rank}: all is well")


if __name__ == "__main__":
    main()
