"""scripts/setup.sh on systems that lack packages, apt or root. Their programs only take notes."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
USUAL = "bash cat chmod dirname env grep head mkdir mktemp readlink realpath rm".split()
USUAL += "sed sh sort tail tee tr".split()
CMAKE = '[ "$1" != --version ] || { echo cmake version 4.4.0; exit; }'
BUILDS = {"cmake": CMAKE, "python3": ""}
LACKS_UCX = {"cmake": f"{CMAKE}\necho 'Could NOT find ucx' >&2; exit 1", "python3": ""}
APT = {"dpkg-query": "exit 1", "apt-get": 'echo "apt-get $*" >> "$NOTES"'}
# It makes the files of CMake's wheel in the folder after --target, which is the last but one word.
PIP = """
echo "python3 $*" >> "$NOTES"
[ "$3" = install ] || exit 0
shift $(($# - 2)) && mkdir -p "$1/cmake/data/bin" && cd "$1/cmake/data/bin"
printf '#!/bin/sh\\necho cmake version 4.4.5' > cmake && chmod +x cmake
"""
SUDO = {"sudo": 'echo "sudo is called" >&2; "$@"'}


@pytest.fixture
def setup(tmp_path):
    """Returns exit status, output, and the calls of apt-get and pip."""
    for name in USUAL:
        (tmp_path / name).symlink_to(shutil.which(name))
    for folder in "scripts", "cmake":
        shutil.copytree(ROOT / folder, tmp_path / "clone" / folder)

    def run(programs, *words):
        for name, text in {"id": "echo 1000", **programs}.items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
            (tmp_path / name).chmod(0o755)
        (notes := tmp_path / "notes").write_text("")
        variables = {**os.environ, "PATH": str(tmp_path), "NOTES": str(notes), "CXX": ""}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        command = [tmp_path / "clone/scripts/setup.sh", *words]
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


def test_a_compiler_that_is_too_old_is_named_before_anything_is_installed(setup):
    status, output, calls = setup({"c++": "echo 12", "python3": PIP, **APT, **SUDO})
    assert (status, calls) == (1, "")
    assert "c++ is 12" in output and "micromamba" in output


@pytest.mark.parametrize("cmake", ["exit 127", "echo cmake version 3.28.3"], ids=["none", "old"])
def test_with_gcc_13_it_installs_cmake_once_and_without_root(setup, cmake):
    programs = {"cmake": cmake, "c++": "echo 13", "python3": PIP, **APT}
    status, output, calls = setup(programs)
    assert status == 0 and "installing CMake" in output
    assert "/clone/build/cmake-tool cmake==4.4.*" in calls and "apt-get" not in calls
    assert setup(programs, "tools") == (0, "", "")


def test_without_a_network_it_says_how_a_local_wheel_serves(setup):
    status, output, _ = setup({"python3": '[ "$3" != install ]'}, "tools")
    assert status == 1 and "PIP_FIND_LINKS" in output


def test_the_full_tests_go_on_without_their_launchers(setup):
    status, output, _ = setup(BUILDS, "tests")
    assert status == 0 and "slurmd" in output and "skipped" in output
