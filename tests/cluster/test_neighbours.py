"""Neighbours that cannot open each other's shared memory, and ports that are off limits."""

import namespaces
import pytest
from namespaces import all_is_well, start_job

pytestmark = pytest.mark.long

APART = "use sockets, because they cannot open each other's shared memory"
TRIED = "UCX cannot use this host's RDMA ports"
AVOIDS = """
import tersum
tersum._library.avoid_rdma()
with tersum.Communicator() as world:
    world.barrier()
    assert not tersum._library.has_used_rdma()
    print(f"rank {world.rank}: all is well")
"""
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


def test_containers_with_one_host_id_and_networks_of_their_own_connect(cluster):
    all_is_well(start_job(cluster.lan(2), "rank.py", "sums", TERSUM_HOST_ID="one"))


def test_a_port_is_tried_unless_nccl_must_not_use_it_or_rdma_was_given_up(cluster, tmp_path):
    hosts = cluster.lan(2)
    for host in hosts:
        port = "/sys/class/infiniband/mlx5_0/ports/1"
        host.run(f"mount -t tmpfs none /sys/class; mkdir -p {port}; echo 4: ACTIVE > {port}/state")
    (program := tmp_path / "avoids.py").write_text(AVOIDS)
    assert TRIED in all_is_well(start_job(hosts, "rank.py"))
    assert TRIED not in all_is_well(start_job(hosts, "rank.py", NCCL_IB_DISABLE=1))
    assert TRIED not in all_is_well(start_job(hosts, program))
