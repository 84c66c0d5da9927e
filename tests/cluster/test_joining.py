"""Ranks find each other on the networks, launchers and containers that users have."""

import re
import signal
import time

import pytest
from namespaces import PROGRAMS, PYTHON, TORCHRUN, all_is_well, start_job
from slurm_daemons import start_slurm

TRAIN, RANK = PROGRAMS / "train.py", PROGRAMS / "rank.py"
DOCKER = """
    ip link add name docker0 type bridge
    ip address add 172.17.0.1/16 dev docker0
    ip link set docker0 up
    ip route add default via 172.17.0.9 dev docker0 onlink
"""


def name_them_as_debian_does(nodes):
    for node in nodes:
        for number, other in enumerate(nodes, 1):
            node.know("127.0.1.1" if other is node else f"10.9.0.{number}", other.name)


@pytest.mark.long
def test_the_manuals_command_where_own_names_are_loopback_and_few_ports_are_open(cluster):
    nodes = cluster.lan(2)
    name_them_as_debian_does(nodes)
    for node in nodes:
        node.filter_input("tcp dport 29500-29599 accept")
    launch = (*TORCHRUN, "--nnodes=2", "--master_addr=node1", "--master_port=29500")
    agents = [node.start(*launch, f"--node_rank={i}", TRAIN) for i, node in enumerate(nodes)]
    assert "relays" not in all_is_well(agents)


@pytest.mark.long
def test_a_url_beside_docker0_and_a_second_process_group(cluster):
    nodes = cluster.lan(2)
    for node in nodes:
        node.run(DOCKER)
    options = ("--url=tcp://10.9.0.1:29500", "--backend=gloo")
    all_is_well(start_job(nodes, "train.py", *options, GLOO_SOCKET_IFNAME="eth0"))
    all_is_well(start_job(nodes, "train.py", options[0], "--groups=2"))


@pytest.mark.long
def test_torchrun_keeps_its_store_over_restarts_and_groups(cluster):
    (node,) = cluster.lan(1)
    node.know("127.0.1.1", "node1")
    launch = (*TORCHRUN, "--standalone", "--nproc_per_node=2", "--max_restarts=1")
    agent = node.start(*launch, TRAIN, "--crashes=1", "--groups=2", "--root-is-late=2")
    assert "rank 1 crashes" in all_is_well([agent], ranks=2)


@pytest.mark.long
def test_a_master_that_calls_itself_localhost_over_ipv6_alone(cluster):
    nodes = cluster.lan(2, "fd00::{}/64")
    by_rank = {0: {"MASTER_ADDR": "localhost"}}
    all_is_well(start_job(nodes, "train.py", root="[fd00::1]:29500", by_rank=by_rank))
    all_is_well(start_job(nodes * 2, "rank.py", "sums", "pairs", root="[fd00::1]:29500"))


def test_each_pair_of_hosts_takes_the_address_that_answers(cluster):
    hub, left, right = (cluster.host(name) for name in ("hub", "left", "right"))
    for net, (one, other) in enumerate([(hub, left), (hub, right), (left, right)]):
        one.plug(f"to-{other.name}", other, f"to-{one.name}")
        one.run(f"ip address add 10.{net}.0.1/24 dev to-{other.name}")
        other.run(f"ip address add 10.{net}.0.2/24 dev to-{one.name}")
    left.know("10.0.0.1", "hub")
    right.know("10.1.0.1", "hub")
    hub.know("127.0.1.1", "hub")
    for host in hub, left, right:
        host.run(DOCKER)
    job = start_job([hub, left, right], "rank.py", "pairs", root="hub:29500", TERSUM_LOG="info")
    assert "relays" not in all_is_well(job)
    assert "rank 2 travel over tcp/to-right to 10.2.0.2" in job[1].output


def test_two_containers_with_one_host_name(cluster):
    (node,) = cluster.lan(1)
    container = ("unshare", "--pid", "--ipc", "--mount", "--fork", "--mount-proc")
    own = {"TERSUM_SIZE": 2, "TERSUM_ROOT": "10.9.0.1:29500"}
    all_is_well(
        [node.start(*container, *PYTHON, RANK, "sums", TERSUM_RANK=r, **own) for r in (0, 1)]
    )


@pytest.mark.long
def test_pods_whose_names_come_late_beside_services_called_tersum(cluster):
    nodes = cluster.lan(2)
    services = {
        "TERSUM_SERVICE_HOST": "10.96.0.7",
        "TERSUM_SERVICE_PORT_WEB": "80",
        "TERSUM_PORT": "tcp://10.96.0.7:80",
        "TERSUM_PORT_80_TCP_ADDR": "10.96.0.7",
        "TERSUM_STATUS_PORT": "tcp://10.96.0.8:80",
    }
    job = start_job(nodes, "rank.py", "sums", root="master-0.job:29500", **services)
    job[1].wait_for("cannot resolve host 'master-0.job'")
    nodes[1].know("10.9.0.1", "master-0.job")
    all_is_well(job)


@pytest.mark.long
def test_a_batch_script_of_slurm_with_srun_and_without(cluster):
    folder = cluster.folder
    nodes = cluster.lan(2)
    name_them_as_debian_does(nodes)
    slurm = start_slurm(folder, nodes)
    program = " ".join(map(str, (*PYTHON, RANK, "sums")))
    script = f"{program} && echo then && srun {program}"
    batch = ("sbatch", "--wait", "--nodes=2", "--ntasks=4", "--output=batch.out", "--wrap", script)
    nodes[0].start(*batch, **slurm).end()
    alone, together = (folder / "batch.out").read_text().split("then\n")
    assert "a job of its own" in alone and "rank 0: all is well" in alone
    assert together.count("all is well") == 4


@pytest.mark.long
@pytest.mark.parametrize(
    ("program", "argument", "stopped"),
    [("rank.py", "until_go", (0, 1)), ("train.py", "--until-go", (1,))],
    ids=["all ranks", "one rank, within the group's timeout"],
)
def test_ranks_that_are_suspended_go_on(cluster, program, argument, stopped):
    nodes = cluster.lan(2)
    short = {"TERSUM_TIMEOUT_MS": 5000} if program == "rank.py" else {}
    job = start_job(nodes, program, argument, **short)
    for rank in job:
        rank.wait_for("is running")
    for name, seconds in ("STOP", 7), ("CONT", 0):
        for rank in stopped:
            nodes[rank].run(f"kill -{name} -1")
        time.sleep(seconds)
    for rank in job:  # nsenter stops with its child
        rank.child.send_signal(signal.SIGCONT)
    (cluster.folder / "go").touch()
    all_is_well(job)


@pytest.mark.long
def test_a_firewall_with_a_range_of_ports(cluster):
    nodes = cluster.lan(2)
    for node in nodes:
        node.filter_input("tcp dport 7000 accept", "tcp dport 41000-41003 accept")
    blocked = start_job(nodes * 2, "rank.py", "pairs", root="10.9.0.1:7000")
    for rank in blocked:
        error = rank.end(passes=False)
        assert "rank 0 and rank 1 cannot reach each other" in error
        assert "10.9.0.2:7099: no answer" in error and "set TERSUM_PORT_RANGE" in error
    cure = {"TERSUM_PORT_RANGE": "41000-41003"}
    all_is_well(start_job(nodes * 2, "rank.py", "pairs", root="10.9.0.1:7000", **cure))
    launcher = {"TERSUM_ROOT": "", "TERSUM_RANK": "", "TERSUM_SIZE": "", "WORLD_SIZE": 2}
    launcher.update(MASTER_ADDR="10.9.0.1", MASTER_PORT=7000, **cure)
    all_is_well(
        start_job(nodes, "rank.py", "sums", by_rank={r: {"RANK": r} for r in (0, 1)}, **launcher)
    )
    for rank in start_job(nodes * 2, "rank.py", root="10.9.0.1:7000", TERSUM_PORT_RANGE="41000"):
        assert "widen TERSUM_PORT_RANGE" in rank.end(passes=False)


@pytest.mark.long
def test_a_blocked_join_says_early_what_it_tries(cluster):
    nodes = cluster.lan(2)
    nodes[0].filter_input("tcp dport 29500 accept")
    job = start_job(nodes, "train.py", "--timeout=1800", TERSUM_JOIN_TIMEOUT_MS=7000)
    assert "rank 1 of 2 has not joined" in job[0].end(passes=False)
    error = job[1].end(passes=False)
    assert re.search(r"keeps trying: 10\.9\.0\.1:29599: no answer.*TERSUM_PORT_RANGE", error)
