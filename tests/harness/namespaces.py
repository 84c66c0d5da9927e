"""Hosts, switches, gateways and long links, all made of namespaces of this machine.

A host has its own network, processes, mounts and name. Nothing outside the test is reachable.
"""

import collections
import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

PROGRAMS = Path(__file__).parents[1] / "cluster/programs"
PYTHON = (sys.executable, "-B")
TORCHRUN = (*PYTHON, "-m", "torch.distributed.run")
PATIENCE = 240  # seconds; never reached by a job that works
ENVIRONMENT = {name: v for name, v in os.environ.items() if not name.startswith("TERSUM_")}
ENVIRONMENT.update(PYTHONUNBUFFERED="1", OMP_NUM_THREADS="1")
ENVIRONMENT.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))  # hosts have another home


def wait_until(condition, explain=lambda: ""):
    until = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < until, f"it does not happen: {explain()}"
        time.sleep(0.05)
    return result


class Process:
    """A command whose output goes to a file."""

    def __init__(self, command, variables, log):
        self.log = log
        with open(log, "w") as file:
            self.child = subprocess.Popen(
                [str(word) for word in command],
                env={**ENVIRONMENT, **{name: str(v) for name, v in variables.items()}},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
            )

    @property
    def output(self):
        return self.log.read_text(errors="replace")

    def wait_for(self, words):
        wait_until(
            lambda: words in self.output or self.child.poll() is not None, self.log.read_text
        )
        assert words in self.output

    def end(self, passes=True):
        """Its output, once it has ended with success, or with a failure."""
        wait_until(lambda: self.child.poll() is not None, self.log.read_text)
        assert (self.child.returncode == 0) == passes, self.output
        return self.output


class Host:
    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name
        self.names = cluster.folder / f"{name}.hosts"
        self.names.write_text("127.0.0.1 localhost\n")
        lookup = cluster.folder / "nsswitch.conf"
        lookup.write_text("hosts: files\npasswd: files\ngroup: files\n")
        script = (
            f"hostname {name} && mount --bind {self.names} /etc/hosts && "
            f"mount --bind {lookup} /etc/nsswitch.conf && ip link set lo up && echo ready && "
            "while :; do sleep 1000 & wait; done"
        )
        spaces = ["--net", "--mount", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]
        self.keeper = subprocess.Popen(
            ["unshare", *spaces, "sh", "-c", script], stdout=subprocess.PIPE, text=True
        )
        assert self.keeper.stdout.readline() == "ready\n"
        self.pid = self.keeper.pid

    def start(self, *command, **variables):
        enter = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--uts", "--ipc"]
        enter += [f"--pid=/proc/{self.pid}/ns/pid_for_children", f"--wdns={self.cluster.folder}"]
        log = self.cluster.folder / f"{len(self.cluster.processes)}-{self.name}.log"
        variables.setdefault("HOME", self.cluster.folder)
        self.cluster.processes.append(Process([*enter, *command], variables, log))
        return self.cluster.processes[-1]

    def run(self, script):
        """Lines for a shell. Returns their output."""
        return self.start("sh", "-ec", script).end()

    def know(self, address, name):
        with self.names.open("a") as file:
            file.write(f"{address} {name}\n")

    def plug(self, interface, other, its_interface):
        """A cable to another host."""
        ends = f"{interface} netns {self.pid} type veth peer name {its_interface} netns {other.pid}"
        subprocess.run(["ip", "link", "add", "name", *ends.split()], check=True)
        other.run(f"ip link set {its_interface} up")
        self.run(f"ip link set {interface} up")

    def filter_input(self, *rules):
        """A firewall that drops all new connections but those that the rules accept."""
        lines = ["iif lo accept", "ct state established,related accept", *rules]
        self.run(
            "nft add table inet wall\n"
            "nft 'add chain inet wall input { type filter hook input priority 0; policy drop; }'\n"
            + "\n".join(f"nft add rule inet wall input {line}" for line in lines)
        )


class Internet(threading.Thread):
    """Carries IPv4 packets between hosts, each way in half of a round trip."""

    def __init__(self, round_trip):
        super().__init__(daemon=True)
        self.delay, self.links, self.is_over = round_trip / 2, {}, False
        self.watch = lambda packet: None  # sees every packet
        self.start()

    def attach(self, host, address):
        name = f"wan{host.pid}"
        link = open("/dev/net/tun", "r+b", buffering=0)
        set_interface, tunnel_without_header = 0x400454CA, 0x1001  # linux/if_tun.h
        fcntl.ioctl(
            link, set_interface, struct.pack("16sH22x", name.encode(), tunnel_without_header)
        )
        subprocess.run(
            ["ip", "link", "set", name, "netns", str(host.pid), "name", "wan"], check=True
        )
        host.run(f"ip address add {address}/24 dev wan; ip link set wan txqueuelen 10000 up")
        self.links = {**self.links, socket.inet_aton(address): link}

    def run(self):
        packets = collections.deque()
        while not self.is_over:
            wait = max(0, packets[0][0] - time.monotonic()) if packets else 0.02
            for link in select.select(list(self.links.values()), [], [], wait)[0]:
                packets.append((time.monotonic() + self.delay, link.read(65536)))
            while packets and packets[0][0] <= time.monotonic():
                packet = packets.popleft()[1]
                if packet[0] >> 4 == 4 and packet[16:20] in self.links:
                    self.watch(packet)
                    self.links[packet[16:20]].write(packet)

    def close(self):
        self.is_over = True
        self.join()
        for link in self.links.values():
            link.close()


class Cluster:
    def __init__(self, folder):
        self.folder = folder
        self.hosts, self.processes, self.internets = [], [], []

    def host(self, name):
        self.hosts.append(Host(self, name))
        return self.hosts[-1]

    def lan(self, count, address="10.9.0.{}/24"):
        """So many hosts, node1 and up, on one switch. Each has eth0."""
        switch = self.host("switch")
        switch.run("ip link add name switch type bridge; ip link set switch up")
        nodes = [self.host(f"node{number}") for number in range(1, count + 1)]
        for number, node in enumerate(nodes, 1):
            node.plug("eth0", switch, f"port{number}")
            switch.run(f"ip link set port{number} master switch")
            node.run(
                f"ip address add {address.format(number)} dev eth0{' nodad' * (':' in address)}"
            )
        return nodes

    def internet(self, round_trip):
        self.internets.append(Internet(round_trip))
        return self.internets[-1]

    def site(self, name, internet, address, memory=300):
        """A host behind a gateway with NAT, which forgets a flow after `memory` idle seconds.

        Every such host is 192.168.1.2. Returns the host and its gateway.
        """
        host, gateway = self.host(name), self.host(f"{name}-gateway")
        internet.attach(gateway, address)
        host.plug("eth0", gateway, "lan")
        gateway.run(f"""
            ip address add 192.168.1.1/24 dev lan
            nft add table ip nat
            nft 'add chain ip nat out {{ type nat hook postrouting priority 100; }}'
            nft 'add chain ip nat in {{ type nat hook prerouting priority -100; }}'
            nft add rule ip nat out oifname wan masquerade
            nft 'add chain ip nat passing {{ type filter hook forward priority 0; }}'
            nft add rule ip nat passing ct state invalid drop
            echo 1 > /proc/sys/net/ipv4/ip_forward
            echo 0 > /proc/sys/net/netfilter/nf_conntrack_tcp_loose
            echo {memory} > /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established
        """)
        gateway.filter_input()
        host.run("ip address add 192.168.1.2/24 dev eth0; ip route add default via 192.168.1.1")
        return host, gateway

    def close(self):
        for internet in self.internets:
            internet.close()
        for host in self.hosts:
            host.keeper.kill()
            host.keeper.communicate()
        for process in self.processes:
            process.child.kill()
            process.child.wait()


def start_job(hosts, program, *arguments, root="10.9.0.1:29500", by_rank=None, **variables):
    """One rank on each of `hosts`, with the variables of Tersum and of PyTorch."""
    address, port = root.rsplit(":", 1)
    ranks = []
    for rank, host in enumerate(hosts):
        own = {"TERSUM_RANK": rank, "TERSUM_SIZE": len(hosts), "TERSUM_ROOT": root}
        if program == "train.py":
            own = {"RANK": rank, "WORLD_SIZE": len(hosts)}
            own.update(MASTER_ADDR=address.strip("[]"), MASTER_PORT=port)
        own.update({**variables, **(by_rank or {}).get(rank, {})})
        ranks.append(host.start(*PYTHON, PROGRAMS / program, *arguments, **own))
    return ranks


def all_is_well(processes, ranks=None):
    """Waits for the job, all of whose ranks must get the right results. Returns its output."""
    output = "\n".join(process.end() for process in processes)
    for rank in range(ranks or len(processes)):
        assert f"rank {rank}: all is well" in output
    return output
