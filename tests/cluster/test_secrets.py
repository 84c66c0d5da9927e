"""What the secret protects, under PyTorch and at parameter servers."""

import stat

import pytest
from namespaces import PYTHON, all_is_well, start_job, wait_until
from programs.rank import MARK
from tersum._paths import program

pytestmark = pytest.mark.long

HUB = "198.51.100.1"
SECRET = {"TERSUM_SECRET": "known to the job alone", "TERSUM_ENCRYPT": "tls"}


def watched_sites(cluster, count):
    """A hub and hosts behind NAT, and the list that gets all packets between them."""
    internet, hub, packets = cluster.internet(0.002), cluster.host("hub"), []
    internet.attach(hub, HUB)
    internet.watch = packets.append
    sites = [cluster.site(f"site{n}", internet, f"198.51.100.{n + 2}")[0] for n in range(count)]
    return [hub, *sites], packets


def test_who_has_the_store_but_not_the_secret_is_refused_by_name(cluster):
    nodes = cluster.lan(2)
    by_rank = {1: {"TERSUM_SECRET": "a guess"}}
    job = start_job(nodes, "train.py", by_rank=by_rank, TERSUM_JOIN_TIMEOUT_MS=4000, **SECRET)
    assert "refused rank 1: wrong secret: check TERSUM_SECRET" in job[1].end(passes=False)
    assert "rank 1 was refused: wrong secret" in job[0].end(passes=False)


def test_a_ticket_alone_opens_no_job_that_has_a_secret(cluster):
    nodes = cluster.lan(2)
    code = (
        "import tersum; ticket = tersum.make_ticket(); print(ticket, flush=True); "
        "tersum.Communicator(ticket=ticket, rank=0, size=2).barrier(); print('joined')"
    )
    root = nodes[0].start(*PYTHON, "-c", code, **SECRET)
    ticket = wait_until(lambda: root.output.partition("\n")[1] and root.output.split()[0])
    assert SECRET["TERSUM_SECRET"] not in ticket
    join = f"import tersum; tersum.Communicator(ticket={ticket!r}, rank=1, size=2).barrier()"
    outsider = nodes[1].start(*PYTHON, "-c", join, TERSUM_ENCRYPT="tls")
    assert "wrong secret" in outsider.end(passes=False)
    nodes[1].start(*PYTHON, "-c", join, **SECRET).end()
    assert "joined" in root.end()


@pytest.mark.parametrize(
    ("wrong", "setting", "words"),
    [
        (1, {"TERSUM_ENCRYPT": "tls"}, "TERSUM_ENCRYPT=tls needs TERSUM_SECRET"),
        (0, {"TERSUM_RATE_LIMIT": "quick"}, "TERSUM_RATE_LIMIT"),
    ],
)
def test_under_pytorch_all_hear_of_one_ranks_wrong_setting(cluster, wrong, setting, words):
    for rank in start_job(cluster.lan(2), "train.py", by_rank={wrong: setting}):
        output = rank.end(passes=False).partition(f"InvalidError: rank {wrong}: ")
        assert words in output[2], output


@pytest.mark.ci(only=["none"])
@pytest.mark.parametrize("encrypt", ["none", "tls"])
def test_tls_hides_the_data_of_ranks_also_from_the_relay(cluster, encrypt):
    hosts, packets = watched_sites(cluster, 2)
    own = {**SECRET, "TERSUM_ENCRYPT": encrypt}
    all_is_well(start_job(hosts, "rank.py", "marked", root=f"{HUB}:29500", **own))
    assert any(MARK in packet for packet in packets) == (encrypt == "none")


@pytest.mark.parametrize("encrypt", ["none", "tls"])
def test_workers_behind_nat_need_one_port_of_a_server_and_tls_hides_the_model(cluster, encrypt):
    (hub, *sites), packets = watched_sites(cluster, 2)
    hub.filter_input("tcp dport 7000 accept")
    own = {**SECRET, "TERSUM_ENCRYPT": encrypt}
    server = hub.start(program("tersum-server"), f"--address={HUB}:7000", "--state=state", **own)
    all_is_well(start_job(sites, "worker.py", TERSUM_SERVERS=f"{HUB}:7000", **own))
    server.end()
    assert any(MARK in packet for packet in packets) == (encrypt == "none")
    for file in cluster.folder.glob("state*"):
        assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_a_server_needs_a_secret_and_names_a_difference_in_encryption(cluster):
    nodes = cluster.lan(2)
    serve = (program("tersum-server"), "--address")
    assert "needs TERSUM_SECRET" in nodes[0].start(*serve, "10.9.0.1:7000").end(passes=False)
    nodes[0].start(*serve, "10.9.0.1:7001", **SECRET)
    own = {**SECRET, "TERSUM_ENCRYPT": "none", "TERSUM_SERVERS": "10.9.0.1:7001"}
    (worker,) = start_job(nodes[1:], "worker.py", **own)
    assert "TERSUM_ENCRYPT differs: the parameter server has 'tls'" in worker.end(passes=False)
