"""Jobs between sites: NAT, gateways that forget, long round trips, links that others share."""

import re
import subprocess

import pytest
from namespaces import ENVIRONMENT, PATIENCE, PROGRAMS, PYTHON, all_is_well, start_job
from places import ROOT

pytestmark = pytest.mark.long

HUB = "198.51.100.1"


def three_sites(cluster, round_trip, memory=300):
    """One host with a public address, and two behind NAT."""
    internet, hub = cluster.internet(round_trip), cluster.host("hub")
    internet.attach(hub, HUB)
    sites = [cluster.site(f"site{n}", internet, f"198.51.100.{n}", memory)[0] for n in (2, 3)]
    return internet, [hub, *sites]


def test_three_sites_train_with_diloco_over_gaps_that_gateways_forget(cluster):
    _, hosts = three_sites(cluster, 0.08, memory=7)
    secret = {"TERSUM_SECRET": "of three sites", "TERSUM_ENCRYPT": "tls"}
    job = start_job(hosts, "train.py", "--diloco=9", root=f"{HUB}:29500", **secret)
    assert "rank 1 and rank 2 cannot reach each other, so this rank relays" in all_is_well(job)


def test_without_keepalive_these_gateways_end_the_job(cluster):
    _, hosts = three_sites(cluster, 0.002, memory=3)
    job = ("rank.py", "pairs", "idle:5", "pairs")
    own = {"root": f"{HUB}:29500", "TERSUM_TIMEOUT_MS": 3000}
    for rank in start_job(hosts, *job, TERSUM_KEEPALIVE_MS=0, **own):
        rank.end(passes=False)


@pytest.mark.ci(only=["0"])
@pytest.mark.parametrize("connections", [0, 3])
def test_several_ranks_at_each_site_all_reach_each_other(cluster, connections):
    _, hosts = three_sites(cluster, 0.01)
    own = {"TERSUM_CONNECTIONS": connections, "TERSUM_LOG": "info"}
    job = start_job(hosts * 2, "rank.py", "pairs", "sums", root=f"{HUB}:29500", **own)
    all_is_well(job)
    assert "rank 2 travel over tcp/eth0 through rank 0" in job[1].output
    assert "rank 1 travel over tcp, which that host opens" in job[0].output


def test_a_rank_that_dies_behind_the_relay_is_named(cluster):
    _, hosts = three_sites(cluster, 0.01)
    job = start_job(hosts, "rank.py", "pairs", "until_go", root=f"{HUB}:29500")
    job[2].wait_for("is running")
    hosts[2].run("kill -KILL -1")
    for rank in job[:2]:
        assert re.search("PeerLost.*rank 2", rank.end(passes=False))


def test_gateways_that_forward_ports_need_no_relay(cluster):
    internet = cluster.internet(0.002)
    hosts, by_rank = [], {}
    for rank in range(2):
        address = f"198.51.100.{rank + 2}"
        host, gateway = cluster.site(f"site{rank}", internet, address)
        gateway.run("nft add rule ip nat in iifname wan tcp dport 7000-7009 dnat to 192.168.1.2")
        hosts.append(host)
        by_rank[rank] = {"TERSUM_ADVERTISE_ADDRESS": address}
    own = {"root": "198.51.100.2:7000", "TERSUM_PORT_RANGE": "7000-7009", "TERSUM_LOG": "info"}
    job = start_job(hosts, "rank.py", "sums", by_rank=by_rank, **own)
    all_is_well(job)
    assert "travel over tcp/eth0 to 198.51.100.3" in job[0].output


@pytest.mark.parametrize(
    ("milliseconds", "variables", "is_right"),
    [
        (80, {}, lambda count: count > 1),
        (80, {"TERSUM_RATE_LIMIT": "500mbit"}, lambda count: count in (3, 4)),
        (80, {"TERSUM_RATE_LIMIT": "20mbit"}, lambda count: count == 1),
    ],
)
def test_connections_follow_delay_and_rate(cluster, milliseconds, variables, is_right):
    link = (*PYTHON, ROOT / "bench/long_link.py", str(milliseconds))
    done = subprocess.run(
        [*link, *PYTHON, PROGRAMS / "rank.py", "sums"],
        env={**ENVIRONMENT, **variables, "TERSUM_LOG": "info"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PATIENCE,
    )
    assert done.returncode == 0, done.stdout
    one, other = re.findall(r"connections: (\d+)", done.stdout)
    assert one == other and is_right(int(one))


def test_near_hosts_take_several_flows_at_one_port_and_get_the_bits_of_one(cluster):
    nodes, digests = cluster.lan(2), set()
    for node in nodes:
        node.filter_input("tcp dport 7000 accept", "tcp dport 41000-41002 accept")
    own = {"root": "10.9.0.1:7000", "TERSUM_PORT_RANGE": "41000-41002", "TERSUM_LOG": "info"}
    for count, variables in (
        ("1", {"TERSUM_CONNECTIONS": 1, "TERSUM_THREADS": 0}),
        ("12", {"TERSUM_THREADS": 3}),
    ):
        output = all_is_well(start_job(nodes * 2, "rank.py", "digest", **own, **variables))
        assert set(re.findall(r"connections: (\d+)", output)) == {count}
        digests.update(re.findall(r"digest (\w+)", output))
    assert len(digests) == 1


def test_near_hosts_take_one_connection_and_share_the_rate_limit(cluster):
    limit = {"TERSUM_RATE_LIMIT": "80mbit", "TERSUM_LOG": "info"}
    job = start_job(cluster.lan(3), "rank.py", "timed:5", **limit)
    assert set(re.findall(r"connections: (\d+)", all_is_well(job))) == {"1"}
    assert float(re.search(r"took (\S+) s", job[0].output)[1]) > 0.95  # 10 MB; it may be slower


def test_packets_with_data_have_the_traffic_class(cluster):
    internet, hosts = three_sites(cluster, 0.002)
    classes = set()
    internet.watch = lambda packet: len(packet) > 1400 and classes.add(packet[1] & 0xFC)
    own = {"TERSUM_TRAFFIC_CLASS": 40, "TERSUM_CONNECTIONS": 1}
    job = start_job(hosts, "rank.py", "until_go", "pairs", root=f"{HUB}:29500", **own)
    for rank in job:
        rank.wait_for("is running")
    classes.clear()  # of the join
    (cluster.folder / "go").touch()
    all_is_well(job)
    assert classes == {40}
