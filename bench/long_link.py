#!/usr/bin/env python3
"""Runs a job of two ranks on two emulated hosts that are far apart. Needs root and iproute2.

    bench/long_link.py 80 tersum-perf allreduce -b 256M -e 256M -w 1 -i 3

The first argument is the round trip in milliseconds. Packets wait for half of it in this program, so the kernel's own TCP sees the
delay; TERSUM_EMULATE delays messages above TCP. The rate is what this machine can copy.
"""

import collections
import contextlib
import fcntl
import os
import select
import struct
import subprocess
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000  # linux/if_tun.h
MTU = 60000


def ip(words):
    subprocess.run(["ip", *words.split()], check=True)


@contextlib.contextmanager
def host(rank, command):
    """The end of its link, and its process."""
    name = f"far{os.getpid()}-{rank}"
    with contextlib.ExitStack() as undo:
        ip(f"netns add {name}")
        undo.callback(ip, f"netns delete {name}")
        link = undo.enter_context(open("/dev/net/tun", "r+b", buffering=0))
        fcntl.ioctl(link, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
        ip(f"link set {name} netns {name}")
        ip(f"-n {name} address add 10.201.78.{rank + 1}/24 dev {name}")
        ip(f"-n {name} link set {name} mtu {MTU} txqueuelen 10000 up")
        ip(f"-n {name} link set lo up")
        ip(f"netns exec {name} sysctl -qw net.ipv4.tcp_congestion_control=reno")
        variables = {"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": "10.201.78.1", "MASTER_PORT": "29517",
                     "TERSUM_HOST_ID": name, "TERSUM_INTERFACE": name, "GLOO_SOCKET_IFNAME": name}
        process = subprocess.Popen(["ip", "netns", "exec", name, *command], env={**os.environ, **variables})
        undo.callback(process.kill)
        yield link, process


def main():
    if len(sys.argv) < 3 or not sys.argv[1].isdigit():
        return __doc__
    delay, command = int(sys.argv[1]) / 2000, sys.argv[2:]
    with host(0, command) as (here, first), host(1, command) as (there, second):
        packets = collections.deque()  # (when it arrives, where, its bytes)
        while first.poll() is None or second.poll() is None:
            wait = max(0, packets[0][0] - time.monotonic()) if packets else 0.1
            for link in select.select([here, there], [], [], wait)[0]:
                packets.append((time.monotonic() + delay, there if link is here else here, link.read(MTU)))
            while packets and packets[0][0] <= time.monotonic():
                _, link, packet = packets.popleft()
                link.write(packet)
        return first.returncode or second.returncode


if __name__ == "__main__":
    sys.exit(main())
