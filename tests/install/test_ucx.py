"""Tersum takes the UCX that others need, and installs none that would hide it.

scripts/test_package.sh runs these tests. fresh_systems.py tries the real wheel.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import tersum
from tersum import _paths

ROOT = Path(os.environ["PACKAGE_SOURCES"])
SHOW_MAPS = "print(open('/proc/self/maps').read())"
OLD_UCP = "void ucp_get_version(unsigned* a, unsigned* b, unsigned* c) { *a = 1; *b = 12; *c = 1; }"


def run(*command, **variables):
    environment = {**os.environ, **{name: str(value) for name, value in variables.items()}}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)


def ucx_after(code, **variables):
    """The folders from which a Python has UCX once it has run `code`."""
    done = run(sys.executable, "-c", f"{code}; {SHOW_MAPS}", **variables)
    assert done.returncode == 0, done.stderr
    return {Path(folder) for folder in re.findall(r" (/\S*)/libuc[stp]\.so", done.stdout)}


def copy_of_ucx(folder):
    folder.mkdir(parents=True)
    for part in "mstp":
        shutil.copy(_paths._loaded_ucx() / f"libuc{part}.so.0", folder)
    return folder


@pytest.fixture
def other(tmp_path):
    return copy_of_ucx(tmp_path / "other/lib")


@pytest.fixture
def old(tmp_path):
    """A UCX that calls itself 1.12, as Ubuntu 22.04 has one."""
    folder = copy_of_ucx(tmp_path / "old/lib")
    (tmp_path / "old.c").write_text(OLD_UCP)
    options = ["-shared", "-fPIC", "-Wl,-soname,libucp.so.0", "-o", folder / "libucp.so.0"]
    subprocess.run(["cc", *options, tmp_path / "old.c"], check=True)
    return folder


@pytest.fixture
def wheel(tmp_path, monkeypatch):
    """Lays the package out as the wheel is, and gives the folder of pip's UCX."""
    site = tmp_path / "site"
    (site / "tersum.libs").mkdir(parents=True)
    (site / "tersum").symlink_to(Path(tersum.__file__).parent)
    monkeypatch.setenv("PYTHONPATH", str(site))
    return copy_of_ucx(site / "libucx/lib")


@pytest.mark.parametrize("order", ["torch, tersum.torch", "tersum.torch, torch"])
def test_the_ucx_first_in_the_loaders_path_is_taken(other, order):
    assert ucx_after(f"import {order}", LD_LIBRARY_PATH=other) == {other}


def test_the_wheel_prefers_the_systems_ucx_to_pips(wheel, other):
    assert ucx_after("import tersum", LD_LIBRARY_PATH=other) == {other}
    assert wheel not in ucx_after("import tersum")


def test_the_wheel_takes_all_of_ucx_from_where_a_part_is_loaded(wheel, other):
    assert ucx_after(f"import ctypes; ctypes.CDLL('{other}/libucs.so.0'); import tersum") == {other}


def test_the_wheel_and_its_programs_pass_over_a_ucx_that_is_too_old(wheel, old):
    assert ucx_after("import tersum", LD_LIBRARY_PATH=old) == {wheel}
    done = run("tersum-info", LD_LIBRARY_PATH=old, LD_DEBUG="libs")
    assert done.returncode == 0
    assert done.stderr.count(f"calling init: {wheel}/libucp") == 2  # Python, then the program


def test_ranks_get_the_loaders_path_as_it_was(wheel, old):
    command = ["tersum-run", "-n", "1", "--no-prefix", "--", "printenv", "LD_LIBRARY_PATH"]
    assert run(*command, LD_LIBRARY_PATH=old).stdout == f"{old}\n"


def test_the_wheel_names_the_remedy_where_it_has_no_usable_ucx(wheel, old):
    code = f"import ctypes; ctypes.CDLL('{old}/libucs.so.0'); import tersum"
    assert f"UCX 1.12 from {old}, which is too old" in run(sys.executable, "-c", code).stderr
    shutil.rmtree(wheel)
    done = run(sys.executable, "-c", "import tersum", LD_LIBRARY_PATH=old)
    assert "ImportError: tersum: UCX 1.13 or newer was not found: pip" in done.stderr


def packages_of_setup(tmp_path, **variables):
    """What `setup.sh tests` installs on a system that has nothing. Its apt-get only takes notes."""
    programs = {
        "dpkg-query": "exit 1",
        "id": "echo 0",
        "apt-get": f"""case $* in
            *--simulate*openmpi-bin) echo 'Inst libucx0 (1.13.1-1)' ;;
            'install -y'*) echo "$*" > {tmp_path}/installed ;;
        esac""",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    done = run(ROOT / "scripts/setup.sh", "tests", PATH=path, **variables)
    assert done.returncode == 0, done.stderr
    return set((tmp_path / "installed").read_text().split())


def test_setup_installs_no_ucx_beside_another(tmp_path, other):
    if run(ROOT / "cmake/other_ucx.sh").stdout:
        pytest.skip("this machine has a UCX of its own")
    alone = packages_of_setup(tmp_path)
    for variables in ({"HPCX_UCX_DIR": other.parent}, {"LD_LIBRARY_PATH": f"/none:{other}"}):
        assert alone - packages_of_setup(tmp_path, **variables) == {"libucx-dev", "openmpi-bin"}


def test_cmake_prefers_the_ucx_of_hpcx(tmp_path):
    prefix = tmp_path / "hpcx"
    for name in ("include/ucp/api/ucp.h", "lib/libucp.so", "lib/libucs.so"):
        (prefix / name).parent.mkdir(parents=True, exist_ok=True)
        (prefix / name).touch()
    (tmp_path / "CMakeLists.txt").write_text(
        "cmake_minimum_required(VERSION 4.4)\nproject(p C)\nfind_package(ucx MODULE REQUIRED)\n"
    )
    options = ["-S", tmp_path, "-B", tmp_path / "build", f"-DCMAKE_MODULE_PATH={ROOT}/cmake"]
    done = run("cmake", "-G", "Ninja", *options, HPCX_UCX_DIR=prefix)
    assert f"Found ucx: {prefix}/lib/libucp.so" in done.stdout, done.stderr
