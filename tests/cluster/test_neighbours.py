"""Neighbours that cannot open each other's shared memory, and ports that are off limits."""

import namespaces
import pytest
from namespaces import all_is_well, start_job

APART = "use sockets, because they cannot open each other's shared memory"
# A rank with SEPARATE runs in a user namespace of its own.
WRAPPER = ("sh", "-c", 'exec ${SEPARATE:+unshare --map-root-user} "$@"', "sh")


@pytest.fixture(autouse=True)
def _with_a_wrapper(monkeypatch):
    monkeypatch.setattr(namespaces, "PYTHON", (*WRAPPER, *namespaces.PYTHON))


def test_only_the_host_whose_ranks_are_apart_takes_sockets(cluster):
    first, second = cluster.lan(2)
    hosts, separate = [first, first, second, second], {3: {"SEPARATE": 1}}
    ranks = start_job(hosts, "rank.py", "sums", "pairs", by_rank=separate, TERSUM_LOG="info")
    all_is_well(ranks)
    assert [APART in rank.output for rank in ranks] == [False, False, True, False]


def test_ucx_takes_its_network_between_them(cluster):
    hosts = cluster.lan(1) * 2
    all_is_well(start_job(hosts, "rank.py", "sums", SEPARATE=1, TERSUM_TRANSPORT="ucx"))


def test_who_demands_shared_memory_is_refused(cluster):
    for rank in start_job(cluster.lan(1) * 2, "rank.py", SEPARATE=1, TERSUM_TRANSPORT="shm"):
        assert "run them as one user in one container" in rank.end(passes=False)


@pytest.mark.parametrize("variables", [{}, {"NCCL_IB_DISABLE": 1}])
def test_a_port_is_not_tried_if_nccl_must_not_use_it(cluster, variables):
    hosts = cluster.lan(2)
    for host in hosts:
        port = "/sys/class/infiniband/mlx5_0/ports/1"
        host.run(f"mount -t tmpfs none /sys/class; mkdir -p {port}; echo 4: ACTIVE > {port}/state")
    output = all_is_well(start_job(hosts, "rank.py", "sums", **variables))
    assert ("UCX cannot use this host's RDMA ports" in output) == (not variables)
