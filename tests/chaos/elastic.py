#!/usr/bin/env python3
"""Starts, kills, pauses and cuts off the ranks of one elastic job, and checks all its steps.

tests/chaos/elastic.py build/release --events 2000
"""

import argparse
import collections
import functools
import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import network

HOSTS, FEWEST, MOST = 4, 2, 8
PATIENCE = 120  # seconds until all ranks must step together again
MOST_FILES, MOST_THREADS = 400, 60  # of a rank, however many epochs it has seen
GOOD_ENDS = 0, -signal.SIGKILL, 128 + signal.SIGTERM
Line = collections.namedtuple(
    "Line", "step id before after rank size time files threads late over", defaults=[False, False]
)


class Failure(Exception):
    """A promise is broken."""


class Hosts(network.Hosts):
    def __init__(self, count):
        super().__init__(count)
        self.slow(0, 100)  # its ranks get results later than the others

    def split(self, hosts):
        """These reach only each other, until join()."""
        network.ip("-n", self.switch, "link", "add", "other", "up", "type", "bridge", check=False)
        for host in hosts:
            network.ip("-n", self.switch, "link", "set", f"port{host}", "master", "other")

    def join(self, hosts):
        for host in hosts:
            network.ip("-n", self.switch, "link", "set", f"port{host}", "master", "bridge")


class Rank:
    """A process, and what it has written."""

    def __init__(self, launch, environment, path, host):
        self.path, self.host = path, host
        self.address, self.lines, self.may_end = None, [], False
        with path.open("w") as out, path.with_suffix(".err").open("w") as errors:
            self.process = launch(env=environment, stdout=out, stderr=errors)
        self._read = 0

    def read(self):
        with self.path.open() as file:
            file.seek(self._read)
            text = file.read().rpartition("\n")[0]
        self._read += len(text) + bool(text)
        for line in text.splitlines():
            if self.address is None:
                self.address = line
            else:
                self.lines.append(Line(*json.loads(line)))
        status = self.process.poll()
        if status is not None and not (self.may_end and status in GOOD_ENDS):
            errors = self.path.with_suffix(".err").read_text()[-2000:]
            raise Failure(f"{self.path.name} has ended with status {status}:\n{errors}")

    def end(self, how):
        self.may_end = True
        self.process.send_signal(how)


class Chaos:
    def __init__(self, options, folder, hosts):
        self.options, self.folder, self.hosts = options, folder, hosts
        self.random = random.Random(options.seed)
        self.ranks, self.gone = [], []
        self.counts, self.recoveries = collections.Counter(), []

    def start(self):
        host = self.random.randrange(HOSTS)
        members = [rank.address for rank in self.ranks if rank.lines]
        self.random.shuffle(members)
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(self.options.build.resolve() / "python"),
            "TERSUM_SECRET": str(self.folder),
            "TERSUM_HOST_ID": f"host{host}",
            "TERSUM_HEARTBEAT_TIMEOUT_MS": str(self.options.heartbeat_ms),
            "TERSUM_STATUS_PORT": "0",
            "TERSUM_LOG": self.options.log,
            "GRACE_MS": str(self.options.grace_ms),
        }
        if not self.hosts and not members:
            environment |= {"LISTEN": f"127.0.0.1:{free_port()}"}
        path = self.folder / f"rank{len(self.ranks) + len(self.gone)}.out"
        self.ranks.append(Rank(self.launcher(host, ",".join(members)), environment, path, host))

    def launcher(self, host, join):
        if self.options.device:
            from elastic_torch_rank import Process

            space = self.hosts and self.hosts.spaces[host]
            return functools.partial(Process, self.options.device, join, space)
        command = [sys.executable, "-BS", str(Path(__file__).with_name("elastic_rank.py")), join]
        prefix = self.hosts.command(host) if self.hosts else ()
        return functools.partial(subprocess.Popen, [*prefix, *command])

    def wait_for(self, condition, what):
        deadline = time.monotonic() + PATIENCE
        while True:
            for rank in list(self.ranks):
                has_ended = rank.process.poll() is not None
                rank.read()
                if has_ended:
                    self.ranks.remove(rank)
                    self.gone.append(rank)
            if condition():
                return
            if time.monotonic() > deadline:
                raise Failure(f"{what}, within {PATIENCE} s")
            time.sleep(0.02)

    def settle(self):
        """Waits until all that live make steps together."""
        since = time.monotonic()

        def is_in(rank):
            last = rank.lines[-1] if rank.lines and not rank.may_end else None
            return last and last.time > since and last.size == len(self.ranks)

        self.wait_for(lambda: all(map(is_in, self.ranks)), "not all ranks step together")

    def victim(self, among, chance_of_oldest=0.3):
        oldest = min(among, key=lambda rank: rank.lines[-1].rank)
        victim = oldest if self.random.random() < chance_of_oldest else self.random.choice(among)
        self.counts["of them rank 0"] += victim.lines[-1].rank == 0
        among.remove(victim)
        return victim

    def burst(self):
        """Up to four events, the later ones during the recovery from the earlier ones.

        They leave the job a way to go on: a rank that has the state, and that knows of all deaths
        or has a majority.
        """
        draw = self.random
        cut = draw.choices(["", "pause", "partition" if self.hosts else "pause"], [12, 1, 1])[0]
        ends = min(draw.choice([0, 1, 1, 2, 3]), len(self.ranks) - 1)
        if cut:
            ends = min(ends, int(len(self.ranks) >= 4))
        left = len(self.ranks) - ends
        joins = min(max(draw.choice([0, 1, 1, 2, 3]), FEWEST - left), MOST - left)
        events = draw.choices(["kill", "kill in an exchange", "SIGTERM"], [2, 2, 1], k=ends)
        events += ["join"] * joins + [cut] * bool(cut)
        draw.shuffle(events)
        return self.throw(events)

    def throw(self, events, shortest_cut=0.5, **choice):
        draw, spared = self.random, list(self.ranks)
        begin, paused, apart = time.monotonic(), None, []
        for event in events:
            self.counts[event] += 1
            if event == "join":
                self.start()
            elif event == "pause":
                paused = self.victim(spared, **choice)
                paused.process.send_signal(signal.SIGSTOP)
            elif event == "partition":
                apart = draw.sample(range(HOSTS), draw.choice([1, 2]))
                self.hosts.split(apart)
            else:
                signals = {"kill": signal.SIGKILL, "SIGTERM": signal.SIGTERM}
                self.victim(spared, **choice).end(signals.get(event, signal.SIGUSR1))
            time.sleep(draw.choice([0, 0.01, 0.03, 0.1]) * draw.random())
        if paused or apart:
            time.sleep(draw.uniform(shortest_cut, 2.5) * self.options.heartbeat_ms / 1000)
        if paused:
            paused.process.send_signal(signal.SIGCONT)
        if apart:
            self.hosts.join(apart)
        self.settle()
        if events == ["kill"]:
            left = len(spared)
            later = [line for line in spared[0].lines if line.time > begin and line.size == left]
            self.recoveries.append(later[0].time - begin)
        return len(events)

    def run(self):
        self.start()
        self.settle()
        for _ in range(3):
            self.start()
        self.settle()
        # Even the shortest run has these. The pause is so long that the job goes on without it.
        events = self.throw(["kill", "join"], chance_of_oldest=1)
        events += self.throw(["pause"], shortest_cut=1.5, chance_of_oldest=1)
        while events < self.options.events:
            events += self.burst()
        for rank in self.ranks:
            rank.end(signal.SIGTERM)
        self.wait_for(lambda: not self.ranks, "not all ranks end")

    def judge(self):
        """Returns the number of steps."""
        history, by_id = {}, collections.defaultdict(list)
        for rank in self.gone:
            for line in rank.lines:
                by_id[line.id].append(line)
                if history.setdefault(line.step, line.before) != line.before:
                    raise Failure(f"step {line.step} begins with two states: {rank.path.name}")
                if line.files > MOST_FILES or line.threads > MOST_THREADS:
                    raise Failure(f"{rank.path.name} leaves things behind: {line}")
        for lines in by_id.values():
            for line, later in zip(lines, lines[1:]):
                if later.step <= line.step or history[line.step + 1] != line.after:
                    raise Failure(f"a rank goes on from a step that has not counted: {line}")
        results = {(line.step + 1, line.after) for lines in by_id.values() for line in lines}
        unknown = [
            step for step in sorted(history) if step and (step, history[step]) not in results
        ]
        if unknown or len(history) <= max(history):
            raise Failure(f"steps are lost: no rank has made the states before {unknown}")
        self.counts["refused"] = len(by_id) - sum(bool(rank.lines) for rank in self.gone)
        self.counts["late parts"] = sum(line.late for rank in self.gone for line in rank.lines)
        self.counts["steps replayed"] = sum(line.over for rank in self.gone for line in rank.lines)
        logs = "".join(path.read_text() for path in self.folder.glob("*.err"))
        self.counts["results handed on"] = logs.count("has got the result")
        return len(history)

    def judge_shared_memory(self):
        left = [*os.listdir("/dev/shm"), *Path("/proc/sysvipc/shm").read_text().splitlines()[1:]]
        if left:
            raise Failure(f"shared memory is left: {left}")


def free_port():
    sys.path.append(str(Path(__file__).parents[1] / "harness"))
    import ports

    return ports.free_port()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path)
    parser.add_argument("--events", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--heartbeat-ms", type=int, default=1000)
    parser.add_argument("--device", help="ranks train with PyTorch on it: cpu, simgpu or cuda")
    parser.add_argument("--log", default="info", help="TERSUM_LOG of the ranks")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--grace-ms", type=int, default=0, help="ranks straggle and replay steps")
    options = parser.parse_args()
    if not options.inside and network.allowed():  # with shared memory and hosts of its own
        script = (
            'for d in /dev/shm /run/netns; do mount -t tmpfs tmpfs $d; done; exec "$@" --inside'
        )
        os.execvp(
            "unshare", ["unshare", "-im", "sh", "-c", script, "-", sys.executable, "-B", *sys.argv]
        )
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    folder = Path(tempfile.mkdtemp(prefix="tersum-elastic-"))
    chaos = Chaos(options, folder, Hosts(HOSTS) if options.inside else None)
    try:
        chaos.run()
        steps = chaos.judge()
        if options.inside:
            chaos.judge_shared_memory()
    except Failure as failure:
        sys.exit(f"FAILED after {dict(chaos.counts)}: {failure}\nThe ranks' outputs: {folder}")
    finally:
        for rank in chaos.ranks:
            rank.process.kill()
            rank.process.wait()
        if chaos.hosts:
            chaos.hosts.close()
    shutil.rmtree(folder)
    print(f"{steps} steps are right, after {dict(chaos.counts)}")
    if chaos.recoveries:
        median = 1000 * statistics.median(chaos.recoveries)
        print(f"from a kill to the end of the survivors' first own step: {median:.0f} ms (median)")


if __name__ == "__main__":
    main()
