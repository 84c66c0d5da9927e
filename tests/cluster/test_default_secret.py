"""What keeps strangers out of a job that was given no TERSUM_SECRET."""

import os
import re
import stat

import pytest
from namespaces import PROGRAMS, PYTHON, all_is_well, start_job, wait_until
from tersum._paths import program

pytestmark = pytest.mark.long

FILE = ".tersum-secret"
LOOPBACK = "127.0.0.1:29500"
# It can still read the build, wherever that lies.
AS_ANOTHER_USER = (
    *("setpriv", "--reuid=4242", "--regid=4242", "--clear-groups"),
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override"),
)


def start_rank(host, rank, *actions, wrapper=(), **variables):
    """A rank of two, with the variables of Slurm."""
    slurm = {"SLURM_PROCID": rank, "SLURM_STEP_NUM_TASKS": 2, "SLURM_JOB_ID": 7}
    own = {**slurm, "TERSUM_ROOT": "10.9.0.1:29500", **variables}
    return host.start(*wrapper, *PYTHON, PROGRAMS / "rank.py", *actions, **own)


@pytest.mark.ci
def test_the_first_job_makes_the_file_which_also_serves_tls_and_tersum_status(cluster):
    *nodes, desk = cluster.lan(3)
    job = start_job(nodes * 2, "rank.py", "sums", "until_go", TERSUM_ENCRYPT="tls")
    for rank in job:
        rank.wait_for("is running")
    (file,) = cluster.folder.glob(f"{FILE}*")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert re.fullmatch(r"[0-9a-f]{64}\n", file.read_text())
    assert "job default, 4 ranks" in desk.start(program("tersum-status"), "10.9.0.1").end()
    stranger = nodes[0].start(program("tersum-status"), HOME=cluster.folder / "other")
    assert "refuses the secret" in stranger.end(passes=False)
    (cluster.folder / "go").touch()
    assert file.read_text().strip() not in all_is_well(job)


def test_a_host_with_another_home_is_told_the_remedy_and_the_job_goes_on(cluster):
    nodes = cluster.lan(2)
    (home := cluster.folder / "other").mkdir()
    first = start_rank(nodes[0], 0, "sums", TERSUM_JOIN_TIMEOUT_MS=1_000_000)
    refusal = start_rank(nodes[1], 1, HOME=home, TERSUM_JOIN_TIMEOUT_MS=1_000_000).end(passes=False)
    assert "wrong secret" in refusal and str(home / FILE) in refusal
    assert "export TERSUM_SECRET=" in refusal and "srun --export=ALL" in refusal
    secret = (cluster.folder / FILE).read_text()
    all_is_well([first, start_rank(nodes[1], 1, "sums", HOME=home, TERSUM_SECRET=secret)])


def test_only_a_job_beyond_loopback_needs_a_home(cluster):
    (node,) = cluster.lan(1)
    refusal = start_rank(node, 0, HOME="/proc").end(passes=False)
    assert f"/proc/{FILE}, cannot be made" in refusal and "srun --export=ALL" in refusal
    all_is_well(start_job([node] * 2, "rank.py", "sums", root=LOOPBACK, HOME="/proc"))


def test_the_launchers_key_is_the_secret(cluster):
    nodes = cluster.lan(2)

    def start(rank, key):
        own = {"OMPI_COMM_WORLD_RANK": rank, "OMPI_COMM_WORLD_SIZE": 2}
        own["OMPI_MCA_orte_precondition_transports"] = key
        return start_rank(nodes[rank], rank, "until_go", **own)

    job = [start(0, "25139618500acea2-a37002f2c5ec196a")]
    assert "wrong secret" in start(1, "25139618500acea2-0000000000000000").end(passes=False)
    job.append(start(1, "25139618500acea2-a37002f2c5ec196a"))
    job[1].wait_for("is running")
    assert "2 ranks" in nodes[1].start(program("tersum-status")).end()
    (cluster.folder / "go").touch()
    all_is_well(job)
    assert not (cluster.folder / FILE).exists()


@pytest.mark.parametrize("root", [LOOPBACK, "[::1]:29500"])
def test_another_user_can_neither_join_nor_ask_a_job_at_a_loopback_address(cluster, root):
    (node,) = cluster.lan(1)
    job = [start_rank(node, 0, "until_go", TERSUM_ROOT=root)]
    stranger = start_rank(node, 1, wrapper=AS_ANOTHER_USER, TERSUM_ROOT=root)
    assert "belongs to another user" in stranger.end(passes=False)
    job.append(start_rank(node, 1, "until_go", TERSUM_ROOT=root))
    for rank in job:
        rank.wait_for("is running")
    assert "2 ranks" in node.start(program("tersum-status")).end()
    stranger = node.start(*AS_ANOTHER_USER, program("tersum-status"))
    assert "belong to other users" in stranger.end(passes=False)
    (cluster.folder / "go").touch()
    all_is_well(job)


def test_a_rank_does_not_join_another_users_rank_zero_at_a_loopback_address(cluster):
    (node,) = cluster.lan(1)
    start_rank(node, 0, wrapper=AS_ANOTHER_USER, TERSUM_ROOT=LOOPBACK)
    wait_until(lambda: node.run("ss -Hltn sport 29500"))
    rank = start_rank(node, 1, TERSUM_ROOT=LOOPBACK, TERSUM_JOIN_TIMEOUT_MS=2000)
    assert "belongs to another user" in rank.end(passes=False)


def test_a_file_of_another_user_is_refused(cluster):
    (file := cluster.folder / FILE).write_text("known to its owner")
    file.chmod(0o600)
    os.chown(file, 4242, 4242)
    refusal = start_rank(cluster.lan(1)[0], 0).end(passes=False)
    assert f"{file}, belongs to another user" in refusal
