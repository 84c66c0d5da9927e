"""A process group with one rank on each host takes only its share of cores, flows and pipes."""

import os
import re

import namespaces
import pytest
from namespaces import all_is_well, start_job

pytestmark = pytest.mark.long

TORCHRUN = {"LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 8}
SRUN = {"SLURM_STEP_NUM_TASKS": 16, "SLURM_STEP_TASKS_PER_NODE": "8(x2)"}


@pytest.fixture(autouse=True)
def _with_a_parent(monkeypatch):
    """Starts each rank from a shell, which stands for the launcher on its host."""
    monkeypatch.setattr(namespaces, "PYTHON", ("sh", "-c", '"$@"; exit', "sh", *namespaces.PYTHON))


@pytest.mark.parametrize(
    ("launcher", "own", "launchers", "threads", "flows"),
    [
        ({}, 64, 64, 8, 12),
        (TORCHRUN, 64, 64, 4, 4),
        (SRUN, 32, 32, 2, 4),  # all ranks have inherited one mask
        (SRUN, 6, 48, 3, 4),  # each has its own
        ({**SRUN, "SLURM_LOCALID": 0}, 6, 6, 3, 4),  # the shell is a script around one rank
    ],
)
def test_a_rank_counts_the_ranks_of_other_groups(cluster, launcher, own, launchers, threads, flows):
    library = f"{os.environ['BUILD_UNDER_TEST']}/tests/cluster/libcluster_pretended_cores.so"
    variables = {"LD_PRELOAD": library, "OWN_CORES": own, "LAUNCHERS_CORES": launchers, **launcher}
    job = start_job(cluster.lan(2), "rank.py", "sums", TERSUM_LOG="debug", **variables)
    output = all_is_well(job)
    assert set(re.findall(r"(\d+) for compression", output)) == {str(threads)}
    assert set(re.findall(r"connections: (\d+)", output)) == {str(flows)}
