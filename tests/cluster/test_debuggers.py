"""Whom a rank allows to read its memory and to debug it, on a host that seems to have Yama."""

import os
import re
from pathlib import Path

import pytest
from namespaces import PROGRAMS, PYTHON, TORCHRUN, all_is_well, start_job
from tersum._paths import program

pytestmark = pytest.mark.long

PRELOAD = Path(os.environ["BUILD_UNDER_TEST"], "tests/cluster/libcluster_prctl_calls.so")
RANK = (*PYTHON, PROGRAMS / "rank.py", "sums")
# A script around each rank, which prints the process that has started it.
IN_A_SCRIPT = ("sh", "-c", f'echo "launcher $PPID"; LD_PRELOAD={PRELOAD} "$@"; exit $?', "sh")
LAUNCHERS = {
    "tersum-run": (program("tersum-run"), "-n", 2, "--"),
    "openmpi": ("mpirun.openmpi", "--allow-run-as-root", "--oversubscribe", "-n", 2),
    "mpich": ("mpiexec.hydra", "-n", 2),
    "torchrun": (*TORCHRUN, "--master_addr=127.0.0.1", "--nproc_per_node=2", "--no_python"),
}


@pytest.fixture
def node(cluster):
    (host,) = cluster.lan(1)
    host.know("10.9.0.1", host.name)
    host.run("""
        mkdir -p kernel/yama kernel/random
        echo 1 > kernel/yama/ptrace_scope
        cat /proc/sys/kernel/random/boot_id > kernel/random/boot_id
        mount --bind kernel /proc/sys/kernel
    """)
    return host


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_rank_admits_only_the_descendants_of_its_launcher(node, launcher):
    output = all_is_well([node.start(*LAUNCHERS[launcher], *IN_A_SCRIPT, *RANK)], ranks=2)
    (pid,) = set(re.findall(r"launcher (\d+)", output))
    assert set(re.findall(r"admits (\S+)", output)) == {pid}


@pytest.mark.parametrize("transport", ["auto", "ucx"])
def test_ranks_without_a_launcher_admit_nobody_and_nor_does_ucx(node, transport):
    own = {"LD_PRELOAD": PRELOAD, "TERSUM_LOCAL_SIZE": 2, "TERSUM_TRANSPORT": transport}
    by_rank = {rank: {"TERSUM_LOCAL_RANK": rank} for rank in (0, 1)}
    assert PRELOAD.exists()
    job = start_job([node] * 2, "rank.py", "sums", "pairs", by_rank=by_rank, **own)
    assert "admits" not in all_is_well(job)
