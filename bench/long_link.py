#!/usr/bin/env python3
"""Runs a job with one rank on each of some emulated hosts that are far apart. Needs root and iproute2.

    bench/long_link.py 80 tersum-perf allreduce -b 256M -e 256M -w 1 -i 3
    bench/long_link.py --hosts 3 --mbit 100 80 tersum-perf allreduce -b 16M -e 16M

The number before the command is the round trip in milliseconds. Packets wait for half of it in this program, so the kernel's own TCP sees the
delay; TERSUM_EMULATE delays messages above TCP. --mbit bounds the rate of each host, in and out; without it the rate is what this
machine can copy.
"""

import argparse
import contextlib
import fcntl
import heapq
import os
import select
import socket
import struct
import subprocess
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000  # linux/if_tun.h
MTU, BOUNDED_MTU = 60000, 9000
QUEUE_SECONDS = 0.1  # a bounded link drops what would wait longer


def ip(words):
    subprocess.run(["ip", *words.split()], check=True)


@contextlib.contextmanager
def host(rank, size, mtu, command):
    """The end of its link, and its process."""
    name = f"far{os.getpid()}-{rank}"
    with contextlib.ExitStack() as undo:
        ip(f"netns add {name}")
        undo.callback(ip, f"netns delete {name}")
        link = undo.enter_context(open("/dev/net/tun", "r+b", buffering=0))
        fcntl.ioctl(link, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
        ip(f"link set {name} netns {name}")
        ip(f"-n {name} address add 10.201.78.{rank + 1}/24 dev {name}")
        ip(f"-n {name} link set {name} mtu {mtu} txqueuelen 10000 up")
        ip(f"-n {name} link set lo up")
        ip(f"netns exec {name} sysctl -qw net.ipv4.tcp_congestion_control=reno")
        variables = {"RANK": str(rank), "WORLD_SIZE": str(size), "MASTER_ADDR": "10.201.78.1", "MASTER_PORT": "29517",
                     "TERSUM_HOST_ID": name, "TERSUM_INTERFACE": name, "GLOO_SOCKET_IFNAME": name}
        process = subprocess.Popen(["ip", "netns", "exec", name, *command], env={**os.environ, **variables})
        undo.callback(process.kill)
        yield link, process


class Queue:
    """One direction of a host's link."""

    def __init__(self, mbit):
        self.seconds_a_byte, self.free = 8e-6 / mbit if mbit else 0, 0

    def passed(self, now, packet):
        """When the packet has gone through; None if it is dropped."""
        if self.free > now + QUEUE_SECONDS:
            return None
        self.free = max(self.free, now) + len(packet) * self.seconds_a_byte
        return self.free


def carry(links, processes, delay, mbit):
    """Until all processes have ended."""
    by_address = {socket.inet_aton(f"10.201.78.{rank + 1}"): link for rank, link in enumerate(links)}
    outward, inward = ({link: Queue(mbit) for link in links} for _ in range(2))
    packets, number = [], 0  # a heap of (when, number, whether it has passed the receiver's queue, its bytes)
    while any(process.poll() is None for process in processes):
        wait = max(0, packets[0][0] - time.monotonic()) if packets else 0.1
        for link in select.select(links, [], [], wait)[0]:
            packet, number = link.read(MTU), number + 1
            if packet[0] >> 4 == 4 and packet[16:20] in by_address and (left := outward[link].passed(time.monotonic(), packet)):
                heapq.heappush(packets, (left + delay, number, not mbit, packet))
        while packets and packets[0][0] <= time.monotonic():
            when, place, has_arrived, packet = heapq.heappop(packets)
            link = by_address[packet[16:20]]
            if has_arrived:
                link.write(packet)
            elif when := inward[link].passed(when, packet):
                heapq.heappush(packets, (when, place, True, packet))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--mbit", type=float, default=0)
    parser.add_argument("milliseconds", type=int)
    parser.add_argument("command", nargs=argparse.PARSER)
    options = parser.parse_args()
    common = options.hosts, BOUNDED_MTU if options.mbit else MTU, options.command
    with contextlib.ExitStack() as stack:
        links, processes = zip(*(stack.enter_context(host(rank, *common)) for rank in range(options.hosts)))
        carry(links, processes, options.milliseconds / 2000, options.mbit)
        return next((process.returncode for process in processes if process.returncode), 0)


if __name__ == "__main__":
    sys.exit(main())
