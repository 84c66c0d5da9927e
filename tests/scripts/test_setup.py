"""scripts/setup.sh on systems that lack packages, apt or root. Their programs only take notes."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
USUAL = "bash cat dirname env grep head mktemp readlink rm sed sh sort tail tee tr".split()
BUILDS = {"cmake": "", "python3": ""}
LACKS_UCX = {"cmake": "echo 'Could NOT find ucx' >&2; exit 1", "python3": ""}
APT = {"dpkg-query": "exit 1", "apt-get": 'echo "apt-get $*" >> "$NOTES"'}
SUDO = {"sudo": 'echo "sudo is called" >&2; "$@"'}


@pytest.fixture
def setup(tmp_path):
    """Returns exit status, output, and the calls of apt-get."""

    def run(programs, *words):
        for name in USUAL:
            (tmp_path / name).symlink_to(shutil.which(name))
        for name, text in {"id": "echo 1000", **programs}.items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
            (tmp_path / name).chmod(0o755)
        (notes := tmp_path / "notes").touch()
        variables = {**os.environ, "PATH": str(tmp_path), "NOTES": str(notes), "CXX": ""}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        command = [ROOT / "scripts/setup.sh", *words]
        done = subprocess.run(command, env=variables, text=True, timeout=300, **pipes)
        return done.returncode, done.stdout, notes.read_text()

    return run


@pytest.mark.parametrize("system", [{}, APT, {**APT, **SUDO}], ids=["other", "apt", "sudo"])
def test_libraries_from_elsewhere_are_enough(setup, system):
    assert setup({**BUILDS, **system}) == (0, "", "")


def test_it_names_the_packages_before_it_calls_sudo(setup):
    status, output, calls = setup({**LACKS_UCX, **APT, **SUDO})
    assert status == 0 and "libboost-dev" in output.partition("sudo is called")[0]
    assert "libboost-dev" in calls
    assert not [name for name in ("slurm", "munge", "mpi", "nftables") if name in calls]


@pytest.mark.parametrize(
    ("system", "reason"),
    [({}, "has no apt"), (APT, "have no sudo"), ({**APT, "sudo": "exit 1"}, "sudo was refused")],
)
def test_where_it_cannot_install_it_names_the_lack_and_conda_forge(setup, system, reason):
    status, output, calls = setup({**LACKS_UCX, **system})
    assert (status, calls) == (1, "")
    assert reason in output and "Could NOT find ucx" in output
    command = next(line.strip() for line in output.splitlines() if "micromamba create" in line)
    assert command in (ROOT / "docs/reference/building.md").read_text().replace("\\\n    ", "")


@pytest.mark.parametrize(("cmake", "compiler"), [("4.3.2", "16"), ("4.10.0", "15.2.0")])
def test_tools_that_are_too_old_are_named_before_anything_is_installed(setup, cmake, compiler):
    programs = {"cmake": f"echo cmake version {cmake}", "c++": f"echo {compiler}"}
    status, output, calls = setup({**programs, **APT, **SUDO})
    assert (status, calls) == (1, "")
    assert f"has {cmake} and {compiler}" in output and "micromamba" in output


def test_the_full_tests_go_on_without_their_launchers(setup):
    status, output, _ = setup(BUILDS, "tests")
    assert status == 0 and "slurmd" in output and "skipped" in output
