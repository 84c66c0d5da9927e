import os
import subprocess
import sys

import pytest
from linked_hosts import linked_hosts
from starting import PROGRAMS


@pytest.fixture(scope="session")
def nodes():
    """Two hosts which reach nothing else and share a folder."""
    if "STARTERS" not in os.environ:
        pytest.skip("tests/starters/run.sh makes the environments")
    with linked_hosts(2) as made:
        folder = made[0].cluster.folder
        subprocess.run([sys.executable, PROGRAMS / "assets.py"], cwd=folder, check=True)
        for node in made:
            for number, other in enumerate(made, 1):
                node.know(f"10.9.0.{number}", other.name)
        yield made


@pytest.fixture(autouse=True)
def no_job_outlives_its_test(nodes):
    """A job that has hung would keep its port, and fail all later tests."""
    yield
    for node in nodes:
        node.start("pkill", "-KILL", "-f", os.environ["STARTERS"]).child.wait()
