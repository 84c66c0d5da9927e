"""Unchanged programs of mpi4py run on two hosts through the example's backend for Open MPI."""

import json
import re
import shutil
import subprocess

import pytest
from compatibility.compatibility_support import BUILD, ROOT
from namespaces import PROGRAMS
from ssh_site import Site

pytestmark = pytest.mark.long

GUIDE = (ROOT / "docs/guide/linking.md").read_text(encoding="utf-8")
BUILDING, RUNNING = re.search(
    r"```text\n(cmake --build.*?)\n(mpirun.*?)\n```", GUIDE, re.S
).groups()
LARGE_SUMS = ["large", "in place", "pending", "freed", "split", "behind a message"]


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    """The example's folder, built against an installation as the guide says."""
    folder = tmp_path_factory.mktemp("linking")
    shutil.copytree(ROOT / "examples/linking", folder, dirs_exist_ok=True)
    script = f"""
        cmake --install {BUILD} --prefix "$PWD/prefix"
        cmake -B build -DCMAKE_PREFIX_PATH="$PWD/prefix" -DMPI_EXECUTABLE_SUFFIX=.openmpi
        {BUILDING}"""
    subprocess.run(["sh", "-ec", script], cwd=folder, check=True)
    return folder


@pytest.fixture
def mpirun(cluster, example):
    """Returns a function that runs the guide's command, with some of its words replaced."""
    site = Site(cluster)
    for host in site.a, site.b:
        host.know("10.9.0.1", site.a.name)

    def run(*changes):
        command = RUNNING
        for old, new in (
            ("mpirun", "mpirun.openmpi --allow-run-as-root"),
            ("node1,node2", "a,b"),
            ("python3", "/usr/bin/python3"),  # It has the distribution's mpi4py.
            *changes,
        ):
            assert old in command
            command = command.replace(old, new)
        return site.launch("sh", "-ec", f"cd {example}; {command}", on=site.a).end()

    return run


@pytest.mark.ci
def test_the_program_of_the_guide_is_compressed(mpirun):
    output = mpirun(("sum.py", "sum.py 4"))
    assert 0.01 < float(re.search(r"with an error of (\d\.\d+)", output)[1]) < 0.3


@pytest.mark.parametrize(("spec", "lossy"), [("preset:lean", LARGE_SUMS), ("none", [])])
def test_only_large_sums_of_floats_are_lossy(mpirun, spec, lossy):
    output = mpirun(("sum.py", str(PROGRAMS / "mpi_sums.py")), ("preset:lean", spec))
    assert json.loads(re.search("lossy: (.*)", output)[1]) == lossy
