"""Jobs on hosts with a network each, whose bytes the kernel counts. They need root."""

import contextlib
import os
import tempfile
from pathlib import Path

import pytest
from namespaces import Cluster
from rank_processes import run_ranks

FIRST_HOST = "10.9.0.1"
NETWORK = Path("/proc/thread-self/net")
SEGMENT_BYTES = 1448  # of data, with an MTU of 1500


@contextlib.contextmanager
def linked_hosts(count):
    """So many hosts of cluster/namespaces.py on a switch. The first one has FIRST_HOST."""
    if os.geteuid() != 0:
        pytest.skip("hosts in namespaces need root")
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Cluster(Path(folder))) as made:
        yield made.lan(count)


def run_on_hosts(function, *arguments, hosts="ab", environment=None, **options):
    """run_ranks(), with a network for each letter of `hosts`."""
    letters = list(dict.fromkeys(hosts))
    with linked_hosts(len(letters)) as nodes:
        networks = {letter: f"/proc/{node.pid}/ns/net" for letter, node in zip(letters, nodes)}
        variables = {
            "MASTER_ADDR": FIRST_HOST,
            "TERSUM_INTERFACE": "eth0",
            "GLOO_SOCKET_IFNAME": "eth0",
            **(environment or {}),
        }
        return run_ranks(
            function, *arguments, hosts=hosts, networks=networks, environment=variables, **options
        )


def interface_bytes():
    """What this thread's host has sent to the other hosts so far, with all headers."""
    lines = (NETWORK / "dev").read_text().splitlines()
    return next(int(line.split()[9]) for line in lines if line.split()[0] == "eth0:")


def link_bytes():
    """The same, without what TCP has sent again.

    Packets overtake each other between cores, and TCP may then repeat hundreds of kilobytes.
    """
    lines = (NETWORK / "snmp").read_text().splitlines()
    names, counts = (line.split() for line in lines if line.startswith("Tcp:"))
    return interface_bytes() - int(counts[names.index("RetransSegs")]) * SEGMENT_BYTES
