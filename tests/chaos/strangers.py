#!/usr/bin/env python3
"""Throws strangers at all ports of running jobs, and checks that nobody in the job notices.

usage: strangers.py BUILD [--connections 100000] [--ranks 2]

BUILD is a build folder with tests. One job has a secret, the next has none. Strangers crowd rank 0 while it waits for the
others, all ranks while they connect, and then in every other half second. They are silent, send junk, stop in the middle of a
greeting, send it byte by byte, or greet without knowing what a rank knows. Exit status 1 if a result is wrong or a rank fails.

Ranks close their ports when their peers have connected. Strangers go on knocking there.

It prints how long calls take with strangers and without. Strangers need processor time themselves. So they go on in between,
but at a closed port of this script.
"""

import argparse
import collections
import itertools
import os
import random
import socket
import statistics
import struct
import subprocess
import sys
import time
from pathlib import Path

from job import free_port, listening_ports

WINDOW = 0.5       # seconds
A_SECOND = 2000    # strangers
MOST_OPEN = 400    # connections at the same time
EARLY = 2000       # at most before all ranks are there: until then the kernel queues those at the data port
CALLS_AT_LEAST = 20
PATIENCE = 60      # seconds without a call
HELLO = struct.pack("<II", 0x48435354, 1)  # as transport/sockets/wire.hpp has it; what follows cannot be right


class Strangers:
    """Connections from people who have found a port."""

    def __init__(self):
        self.dice = random.Random(1)
        self.open = collections.deque()  # (socket, what it still says, byte by byte)
        self.made = 0                    # at ports of the job
        self.next = time.monotonic()
        self.ports = set()               # that the job has, or has had
        self.elsewhere = socket.socket()
        self.elsewhere.bind(("127.0.0.1", 0))
        self.kinds = [lambda: (b"", b""),                                     # silent
                      lambda: (HELLO + os.urandom(20), b""),                  # stops in the middle
                      lambda: (HELLO + os.urandom(64), b""),                  # does not know the secret
                      lambda: (b"", HELLO + os.urandom(64)),                  # slow
                      lambda: (os.urandom(self.dice.randrange(1, 5000)), b""),
                      lambda: (struct.pack("<Q", 1 << 40) * 20, b""),
                      lambda: (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", b"")]

    def come(self, port):
        """One more of them, when it is time."""
        self.next = max(self.next + 1 / A_SECOND, time.monotonic() - 0.1)
        time.sleep(max(0, self.next - time.monotonic()))
        stranger = socket.socket()
        # A reset at the end, and addresses of their own, so that the machine does not run out of ports.
        stranger.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        stranger.settimeout(1)
        says, rest = self.dice.choice(self.kinds)()
        try:
            stranger.bind((f"127.{self.dice.randrange(1, 250)}.{self.dice.randrange(250)}.1", 0))
            stranger.connect(("127.0.0.1", port))
            stranger.setblocking(False)
            if says:
                stranger.send(says)
        except OSError:  # shown out already, or nobody listens any more
            stranger.close()
            return
        self.open.append((stranger, rest))
        if len(self.open) > MOST_OPEN:
            self.open.popleft()[0].close()

    def go_on(self):
        """The slow ones say one more byte."""
        for i, (stranger, rest) in enumerate(self.open):
            if rest:
                try:
                    stranger.send(rest[:1])
                    self.open[i] = (stranger, rest[1:])
                except OSError:
                    self.open[i] = (stranger, b"")

    def crowd(self, pids, until, at_job=True):
        """Come to all ports of these processes, or to that of this script."""
        for turn in itertools.count():
            if until():
                break
            if turn % 100 == 0 or not self.made:
                self.ports.update(listening_ports(pids))
                self.go_on()
            if not at_job:
                self.come(self.elsewhere.getsockname()[1])
            elif self.ports:
                self.come(self.dice.choice(sorted(self.ports)))
                self.made += 1
            else:
                time.sleep(0.001)
        self.leave()

    def leave(self):
        """All at once."""
        while self.open:
            self.open.pop()[0].close()


def start(program, ranks, secret):
    """The processes of a job. Each starts when it is asked for."""
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("TERSUM_", "OMPI_", "PMI_", "SLURM_"))}
    job = {"TERSUM_SIZE": str(ranks), "TERSUM_ROOT": f"127.0.0.1:{free_port()}",
           "TERSUM_TRANSPORT": "tcp", "TERSUM_JOB": f"strangers-{os.getpid()}", "TERSUM_SECRET": secret}
    return (subprocess.Popen([program], env={**kept, **job, "TERSUM_RANK": str(rank)}, stdin=subprocess.PIPE,
                             stdout=subprocess.PIPE if rank == 0 else subprocess.DEVNULL) for rank in range(ranks))


def disturb(processes, late, connections):
    """Times of calls, in microseconds: (without strangers, with them). Throws strangers at the job until there were enough.
    The `late` processes join the others when the first of them have come."""
    os.set_blocking(processes[0].stdout.fileno(), False)
    strangers, said, calls, heard = Strangers(), b"", [], time.monotonic()
    pids = [process.pid for process in processes]

    def hear():
        nonlocal said, heard
        said += processes[0].stdout.read() or b""
        *lines, said = said.split(b"\n")
        calls.extend(tuple(map(int, line.split())) for line in lines)
        if lines:
            heard = time.monotonic()

    def wait(done):
        while not done():
            hear()
            if any(process.poll() for process in processes):
                raise RuntimeError("a rank has failed")
            if time.monotonic() > heard + PATIENCE:
                raise RuntimeError("the job hangs")
            yield

    waits = wait(lambda: strangers.made >= min(connections / 5, EARLY))
    strangers.crowd(pids, lambda: next(waits, "enough") == "enough")
    processes += late
    pids = [process.pid for process in processes]
    joins = wait(lambda: calls)
    strangers.crowd(pids, lambda: next(joins, "joined") == "joined")
    times = {False: [], True: []}
    while strangers.made < connections or min(map(len, times.values())) < CALLS_AT_LEAST:
        for crowded in (False, True):
            begin = time.monotonic()
            window = wait(lambda end=begin + WINDOW: time.monotonic() > end)

            def over(window=window):
                return next(window, "over") == "over"

            strangers.crowd(pids, over, crowded)
            times[crowded] += [took for moment, took in calls if begin * 1e6 < moment]
            calls.clear()
    processes[0].stdin.close()
    for _ in wait(lambda: all(process.poll() is not None for process in processes)):
        time.sleep(0.01)
    return strangers.made, times[False], times[True]


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("build", type=Path)
    parser.add_argument("--connections", type=int, default=100_000, help="to each of the two jobs (100000)")
    parser.add_argument("--ranks", type=int, default=2)
    arguments = parser.parse_args()
    program = next((path for path in arguments.build.resolve().rglob("chaos_steady") if os.access(path, os.X_OK)), None)
    if program is None:
        sys.exit(f"{arguments.build} has no chaos_steady: build the tests first")
    failed = False
    for secret in (os.urandom(16).hex(), ""):
        late = start(program, arguments.ranks, secret)
        processes = [next(late)]
        try:
            made, quiet, crowded = disturb(processes, late, arguments.connections)
            print(f"{'with a secret' if secret else 'without one'}: {made} strangers, {len(quiet) + len(crowded)} calls seen; "
                  f"a call takes {statistics.median(quiet):.0f} us, with strangers {statistics.median(crowded):.0f}",
                  flush=True)
        except RuntimeError as error:
            print(f"FAILED {'with a secret' if secret else 'without one'}: {error}", flush=True)
            failed = True
        finally:
            for process in processes:
                process.kill()
                process.wait()
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
