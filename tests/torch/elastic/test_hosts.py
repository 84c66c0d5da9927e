"""Three hosts with two FSDP ranks each, every host under its own torchrun, are killed often.

ELASTIC_KILLS=200 makes it the long run. With ELASTIC_COLD=1 torchrun starts each rank as a new
program. Else it forks them, which spares the imports.
"""

import collections
import contextlib
import ctypes
import itertools
import json
import multiprocessing
import os
import random
import signal
import time
from pathlib import Path

import pytest
from host_rank import RANKS, ROUND, SAMPLES
from linked_hosts import linked_hosts
from rank_processes import _start_server, preload

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

KILLS = int(os.environ.get("ELASTIC_KILLS", 2))
HOSTS = 3
preload("torch.distributed.run", "tersum.compare.text")


def torchrun(folder, host, start, network, method, device):
    from torch.distributed.run import main

    with open(network) as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    output = os.open(folder / f"{host}.out", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for stream in 1, 2:
        os.dup2(output, stream)
    addresses = [f"10.9.0.{number + 1}:29600" for number in range(HOSTS)]
    os.environ.update(
        TERSUM_ELASTIC_LISTEN=addresses.pop(host),
        TERSUM_ELASTIC_JOIN=",".join(addresses),
        TERSUM_ELASTIC_MAY_FOUND=str(int(host == 0)),
        TERSUM_SECRET="of the test",
        TERSUM_HOST_ID=f"host-{host}",
        TERSUM_HEARTBEAT_TIMEOUT_MS="20000",
        TERSUM_STATUS_PORT="0",
        TERSUM_SPIN_US="0",
        GLOO_SOCKET_IFNAME="lo",
        TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1",  # else Gloo may dial the ranks of an earlier start
        HOST_START=str(start),
    )
    options = f"--standalone --local-addr=127.0.0.1 --nproc-per-node={RANKS} --max-restarts=1000"
    options += "" if os.environ.get("ELASTIC_COLD") else " --start-method=fork --run-path"
    script = Path(__file__).with_name("host_rank.py")
    main([*options.split(), *map(str, (script, folder, host, method, device))])


def entries(path):
    """A rank may be in the middle of a line."""
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


def family(pid):
    children = []
    with contextlib.suppress(OSError):
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            children += map(int, path.read_text().split())
    return [pid, *(one for child in children for one in family(child))]


def send(processes, number):
    for pid in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


class Hosts:
    def __init__(self, folder, nodes, *arguments):
        self.folder, self.arguments, self.starts = folder, arguments, itertools.count()
        self.networks = [f"/proc/{node.pid}/ns/net" for node in nodes]
        self.agents, self.killed = {}, set()

    def start(self, host):
        arguments = self.folder, host, next(self.starts), self.networks[host], *self.arguments
        _start_server()
        context = multiprocessing.get_context("forkserver")
        self.agents[host] = context.Process(target=torchrun, args=arguments)
        self.agents[host].start()

    def logs(self, host):
        """Of its ranks, if all have begun since the last kill."""
        paths = [one for one in self.folder.glob(f"{host}-*.log") if life(one) not in self.killed]
        logs = {path: entries(path) for path in paths}
        return logs if len(logs) == RANKS and all(logs.values()) else {}

    def is_member(self, host):
        logs = self.logs(host).values()
        return bool(logs) and all(sum("done" in one for one in log) >= 2 for log in logs)

    def wait_until(self, condition):
        deadline = time.monotonic() + 120
        while not condition():
            said = (path.read_text()[-3000:] for path in sorted(self.folder.glob("*.out")))
            assert time.monotonic() < deadline, "\n".join(said)
            time.sleep(0.1)

    def kill(self, host, rank):
        """rank: None for the whole host."""
        self.wait_until(lambda: self.logs(host))
        logs = dict(sorted(self.logs(host).items()))
        self.killed.update(map(life, logs))
        if rank is not None:
            return os.kill([*logs.values()][rank][0]["pid"], signal.SIGKILL)
        send(family(self.agents[host].pid), signal.SIGKILL)
        self.agents[host].join()
        self.start(host)

    def end(self, number):
        living = [agent.pid for agent in self.agents.values() if agent.is_alive()]
        send([one for pid in living for one in family(pid)], number)
        for agent in self.agents.values():
            agent.join(60)


def life(path):
    """One start of a host's ranks."""
    return path.stem.rpartition("-")[0]


def kill_often(hosts, draw):
    for host in range(HOSTS):
        hosts.start(host)
    kinds = itertools.cycle([1, None, 0, None])
    while True:
        hosts.wait_until(lambda: all(map(hosts.is_member, range(HOSTS))))
        if len(hosts.killed) >= KILLS:
            break
        time.sleep(draw.uniform(0, 0.3))
        first, second = draw.sample(range(HOSTS), 2)
        hosts.kill(first, next(kinds))
        if (luck := draw.random()) < 0.4:  # during the recovery, or while the first one comes back
            time.sleep(draw.uniform(0, 0.05 if luck < 0.2 else 1))
            hosts.kill(second if luck < 0.3 else first, next(kinds))
    epoch = max(one.get("epoch", 0) for log in hosts.logs(0).values() for one in log)
    hosts.wait_until(
        lambda: any(one.get("epoch", 0) > epoch for log in hosts.logs(0).values() for one in log)
    )


def check_steps(lives, killed):
    """No member leaves a step out, and its ranks go together. Only who was killed has ended."""
    for name, logs in lives.items():
        batches = [[(e["step"], e["members"]) for e in log if "step" in e] for log in logs]
        assert all(one == other for one, other in zip(*batches)), name
        assert max(map(len, batches)) - min(map(len, batches)) <= 1, name
        own = [entry for entry in logs[0] if "step" in entry]
        for one, following in itertools.pairwise(own):  # a pass may end with too few samples for it
            most = 1 + (following["epoch"] > one["epoch"])
            assert 1 <= following["step"] - one["step"] <= most, (name, one, following)
        assert name in killed or [log[-1] for log in logs] == [{"left": 143}] * RANKS, name


def check_weights(lives, period):
    """Equal shards in all members. The last round of a member that dies may be repeated."""
    seen = {}
    for name, logs in lives.items():
        for rank, log in enumerate(logs):
            met = [e for e in log if "step" in e and e["step"] % period == 0]
            for entry in met[:-1]:
                first = seen.setdefault((rank, entry["step"]), entry["weights"])
                assert first == entry["weights"], (name, entry)


def check_tallies(lives):
    """What the averaged gradients show: the same samples in all shards, and each once in a pass."""
    counted = {}
    for name, logs in lives.items():
        for log in logs:
            batches = [entry for entry in log if "step" in entry]
            done = [entry for entry in log if "done" in entry]
            for batch, end in zip(batches, done[:-1] if "left" not in log[-1] else done):
                first = counted.setdefault((batch["epoch"], batch["step"]), end["counted"])
                assert first == end["counted"], (name, batch)
    for epoch in range(max(counted)[0]):
        samples = [one for key, some in counted.items() if key[0] == epoch for one in some]
        assert sorted(samples) == list(range(SAMPLES)), epoch


def check_samples(lives, killed, period):
    """A sample is dealt again if, and only if, its member was lost before it had counted."""
    visits, ends = collections.defaultdict(list), {}
    for name, logs in lives.items():
        batches = [entry for log in logs for entry in log if "step" in entry]
        last = max((entry["step"] for entry in batches), default=0)
        for entry in batches:
            ends[entry["epoch"]] = max(ends.get(entry["epoch"], 0), entry["step"])
            for sample in entry["samples"]:
                order = entry["step"], -entry["members"]  # a step that nobody made comes again
                visits[entry["epoch"], sample].append((*order, name, last))
    for epoch, sample in itertools.product(range(max(ends)), range(SAMPLES)):
        *lost, (step, _, name, last) = sorted(visits[epoch, sample])
        for earlier, _, who, its_last in lost:
            assert who in killed and its_last - earlier < 2 * period, (epoch, sample)
        its_round = step + period - 1 - step % period
        # Within the last steps of a pass the members ask who is still there.
        assert name not in killed or last >= min(its_round, ends[epoch] - period), (epoch, sample)


@pytest.mark.parametrize("method", ["preset:lean", "preset:hundredth"])
def test_hosts_are_killed_and_come_back(tmp_path, device, method):
    with linked_hosts(HOSTS) as nodes:
        hosts = Hosts(tmp_path, nodes, method, device)
        try:
            kill_often(hosts, random.Random(KILLS))
            hosts.end(signal.SIGTERM)  # to every process, as from systemd
        finally:
            hosts.end(signal.SIGKILL)
    lives = collections.defaultdict(list)
    for path in sorted(tmp_path.glob("*.log")):
        lives[life(path)].append(entries(path))
    period = ROUND if method == "preset:hundredth" else 1
    check_steps(lives, hosts.killed)
    check_weights(lives, period)
    check_samples(lives, hosts.killed, period)
    if period == 1:
        check_tallies(lives)
    ends = [entry for logs in lives.values() for entry in logs[0] if "done" in entry]
    losses = [entry["loss"] for entry in sorted(ends, key=lambda entry: entry["done"])]
    print(f"{len(hosts.killed)} kills, {max(one['done'] for one in ends)} steps")
    assert sum(losses[-10:]) < 0.9 * sum(losses[:10])
