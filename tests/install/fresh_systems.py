"""Installs Tersum as users do, and trains the README's example with two ranks. It takes minutes.

    python3 tests/install/fresh_systems.py dist/tersum-*.whl --python PYTHON [--python PYTHON]
                                           [--git [-DOPTION=VALUE...]]

Each PYTHON must have PyTorch, and lends its packages to a Python of the same version in a fresh
root file system. That has glibc 2.28 and the libstdc++ of g++ 8, and no compiler, UCX, shell,
network or root. With the first one the wheel also meets another UCX. All parts come from conda-
forge and PyPI, so micromamba must be in PATH. The last line counts.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import resource
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WORK = ROOT / "build/fresh-systems"
EXAMPLE = ROOT / "examples/torch/char_transformer.py"
ORDERS = ("torch, tersum.torch", "tersum.torch, torch")
OTHER_UCX = "libucx-cu12==1.19.0"
LICENSED = """cli11 cub cuda-cudart fmt gcc libboost libcudacxx libhwy mnist nlohmann nvtx openssl
    spdlog thrust ucx zstd""".split()
ABOUT_PYTHON = """
import importlib.metadata, importlib.util, json, pathlib, sys
packages = pathlib.Path(importlib.util.find_spec("torch").origin).parents[1]
version = "{}.{}".format(*sys.version_info)
print(json.dumps([sys.executable, version, importlib.metadata.version("torch"), str(packages)]))
"""
ABOUT_SYSTEM = """
import ctypes, os, shutil
assert os.confstr("CS_GNU_LIBC_VERSION") == "glibc 2.28" and os.getuid() != 0
assert not any(map(shutil.which, ["cc", "gcc", "g++", "c++", "nvcc"]))
assert not os.access("/usr/lib64", os.W_OK)
try:
    ctypes.CDLL("libucp.so.0")
except OSError:
    print("no UCX")
"""
SHOW_MAPS = "print(open('/proc/self/maps').read())"
REFUSAL = """
import numpy, tersum
try:
    tersum.GradientExchange(tersum.Communicator(), {"w": numpy.ones(4, "f")}, compressor="nonsense")
except tersum.InvalidArgument as error:
    print("refused:", error)
"""
Run = Callable[..., str]


class Failure(Exception):
    """What a check has found."""


def run(*command: str | Path, **variables: str) -> str:
    """All that a command says. It must succeed."""
    done = subprocess.run(
        command,
        env={**os.environ, **variables},
        cwd=tempfile.gettempdir(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=7200,
    )
    if done.returncode:
        raise Failure(f"{shlex.join(map(str, command))}\n{done.stdout[-4000:]}")
    return done.stdout


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def fetched(name: str, command: Callable[[Path], Sequence[str | Path]]) -> Path:
    """A folder that `command` has filled, in this run or an earlier one."""
    folder, mark = WORK / name, WORK / f"{name}.done"
    if not mark.exists():
        shutil.rmtree(folder, ignore_errors=True)
        run(*command(folder))
        mark.touch()
    return folder


def conda(name: str, *packages: str) -> Path:
    options = ["create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
    return fetched(name, lambda folder: ["micromamba", *options, "--prefix", folder, *packages])


@dataclass
class Lender:
    """A Python of this machine that has PyTorch."""

    executable: str
    version: str
    torch: str
    packages: str

    def __str__(self) -> str:
        return f"Python {self.version}, PyTorch {self.torch}"

    def pip(self, name: str, *arguments: str) -> Path:
        return fetched(name, lambda folder: [self.executable, "-m", "pip", *arguments, folder])

    def other_ucx(self) -> Path:
        return self.pip("other-ucx", "install", OTHER_UCX, "--target") / "libucx/lib"

    def lend(self, venv: Path) -> None:
        (venv / f"lib/python{self.version}/site-packages/lent.pth").write_text(self.packages)


class FreshSystem:
    """A root file system for bubblewrap. Only the user's home and /tmp can be written."""

    def __init__(self, lender: Lender, folder: Path) -> None:
        subdir = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}[platform.machine()]
        old = conda("old", f"sysroot_{subdir}=2.28", "libstdcxx-ng=8.5", "libgcc-ng=8.5")
        self.tools = conda("tools", "bubblewrap", "patchelf") / "bin"
        self.python = conda(f"python{lender.version}", f"python={lender.version}", "pip")
        for pattern in ("libstdc++.*", "libgcc_s.*"):  # they would hide the system's old ones
            for file in self.python.glob(f"lib/{pattern}"):
                file.unlink()
        self.lender, self.root, self.home = lender, folder / "root", folder / "home"
        sysroot, self.libraries = next(old.glob("*/sysroot")), self.root / "usr/lib64"
        shutil.copytree(sysroot / "lib64", self.libraries, symlinks=True)
        for name in ("libstdc++.so.6", "libgcc_s.so.1"):
            shutil.copy(old / "lib" / name, self.libraries)
        (self.root / "etc").mkdir()
        (self.root / "etc/passwd").write_text("user:x:1000:1000::/home/user:/none\n")
        (self.root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        (self.root / "etc/nsswitch.conf").write_text("passwd: files\nhosts: files\n")
        self.home.mkdir()
        shutil.copy(EXAMPLE, self.home)

    def run(self, *command: str | Path, mounts: Sequence[str | Path] = (), **variables: str) -> str:
        """`mounts`: further options for bubblewrap."""
        options: list[str | Path] = ["--unshare-user", "--uid", "1000", "--gid", "1000"]
        options += ["--unshare-net", "--unshare-uts", "--hostname", "localhost", "--clearenv"]
        options += ["--die-with-parent", "--dev", "/dev", "--proc", "/proc", "--tmpfs", "/tmp"]
        options += ["--ro-bind", "/sys", "/sys", "--bind", self.home, "/home/user"]
        options += ["--symlink", "usr/lib64", "/lib", "--symlink", "usr/lib64", "/lib64"]
        for name in ("usr", "etc"):
            options += ["--ro-bind", self.root / name, f"/{name}"]
        for path in (self.python, self.lender.packages):
            options += ["--ro-bind", path, path]
        variables = {"HOME": "/home/user", "PATH": "/home/user/venv/bin", **variables}
        for name, value in variables.items():
            options += ["--setenv", name, value]
        return run(self.tools / "bwrap", *options, *mounts, "--chdir", "/home/user", *command)


def train(run: Run, steps: int, backend: str = "gloo") -> str:
    """The README's command. Gives the end of its last line."""
    torchrun = ["python", "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2"]
    options = ["--backend", backend, "--compressors", "preset:lean", "--steps", str(steps)]
    output = run(*torchrun, EXAMPLE.name, *options)
    end = re.search(r"in the end ([0-9.]+); \d+ ms and (\d+) kB a step; weights \w+", output)
    if end is None:
        raise Failure(output)
    first = float(re.findall(r"loss ([0-9.]+)", output)[0])
    expect(int(end[2]) > 0, f"nothing went through Tersum: {end[0]}")
    expect(steps == 1 or float(end[1]) < first - 0.5, f"the loss stayed at {first}: {end[0]}")
    return end[0]


def timed(action: Callable[[], object]) -> str:
    def clocks() -> tuple[float, float]:
        return time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    before = clocks()
    action()
    wall, cpu = (now - then for now, then in zip(clocks(), before))
    return f"{wall:.0f} s ({cpu:.0f} s of CPU time)"


def uses_ucx(run: Run, folder: str | Path, orders: Sequence[str] = ORDERS) -> str:
    """With each order of imports, all of UCX comes from `folder`."""
    for order in orders:
        maps = run("python", "-c", f"import {order}; {SHOW_MAPS}")
        found = set(re.findall(r" (/\S*)/libuc[mstp]\.so", maps))
        expect(found == {str(folder)}, f"`import {order}` has loaded UCX from {found}")
    return str(folder)


def checks_of_contents(wheel: Path, folder: Path) -> Iterator[str]:
    megabytes = wheel.stat().st_size / 1e6
    expect(megabytes < 50, f"it has {megabytes:.1f} MB, which is over half of PyPI's limit")
    yield f"it has {megabytes:.1f} MB"
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        with_gpu_code = [name for name in names if b"\0.nv_fatbin\0" in archive.read(name)]
        others = [name for name in with_gpu_code if not name.startswith("tersum/lib/libtersum.so.")]
        expect(not others, f"GPU code is in {others}")
        yield "no program repeats the library's GPU code"
        for name in (name for name in names if archive.read(name).startswith(b"\x7fELF")):
            entries = run("readelf", "--dynamic", archive.extract(name, folder))
            expect(not re.search(r"PATH\).*[\[:]/", entries), f"{name} has an absolute run path")
        yield "no run path leads to the build's folder"
    expect("tersum/lib/libtersum_tensorflow.so" in names, "it lacks the operator for TensorFlow")
    licences = {name.split("/")[3] for name in names if "/licenses/bundled/" in name}
    has_module = any("/_ready/" in name for name in names)
    for wanted in [*LICENSED, *["torch", "python"] * has_module]:
        expect(any(one.startswith(wanted) for one in licences), f"it lacks the licence of {wanted}")
    yield f"it has the licences of {len(licences)} other works"


def checks_of_wheel(wheel: Path, lender: Lender, folder: Path, all_ucx: bool) -> Iterator[str]:
    system = FreshSystem(lender, folder)
    system.run(system.python / "bin/python", "-m", "venv", "venv")
    lender.lend(system.home / "venv")
    expect("no UCX" in system.run("python", "-c", ABOUT_SYSTEM), "the system has a UCX")
    yield "the system has glibc 2.28, and no compiler, UCX or root"

    downloads = lender.pip("downloads", "download", "libucx-cu12", "ninja", "--dest")
    mounts = ["--ro-bind", downloads, "/downloads", "--ro-bind", wheel, f"/{wheel.name}"]
    install = ["pip", "install", "--no-index", "--find-links=/downloads", f"/{wheel.name}[torch]"]
    yield "it installs, downloads aside, in " + timed(lambda: system.run(*install, mounts=mounts))
    yield "a job of one compressed step takes " + timed(lambda: train(system.run, 1))
    yield "it trains: " + train(system.run, 30)
    packages = f"/home/user/venv/lib/python{lender.version}/site-packages"
    yield "its UCX is " + uses_ucx(system.run, f"{packages}/libucx/lib", ["tersum"])
    said = system.run("tersum-run", "-n", "1", "--", "python", "-c", REFUSAL)
    expect("refused:" in said, f"an unknown compressor was taken: {said}")
    yield "an exception of the library arrives in Python"
    info = json.loads(system.run("tersum-info", "--json"))
    yield f"tersum-info has UCX {info['ucx']['version']}, and says: {info['devices']['note']}"
    prefix = system.run("tersum-info", "--prefix").strip()
    expect(prefix == f"{packages}/tersum", f"tersum-info has the prefix {prefix}")
    perf = ["tersum-perf", "allreduce", "--max", "1K", "--iterations", "2"]
    tls = {"TERSUM_ENCRYPT": "tls", "TERSUM_TRANSPORT": "tcp"}
    said = system.run("tersum-run", "-n", "2", "--", *perf, **tls)
    expect("Out of bounds values : 0 OK" in said, said)
    yield "an all-reduce goes through the wheel's OpenSSL"
    ready = f"venv/lib/*/site-packages/tersum/torch/_ready/{lender.torch}*"
    if any(system.home.glob(f"{ready}/*.cpython-{lender.version.replace('.', '')}-*")):
        yield 'the ready backend "tersum" trains: ' + train(system.run, 30, "tersum")
    if all_ucx:
        yield from checks_of_other_ucx(system, folder)


def checks_of_other_ucx(system: FreshSystem, folder: Path) -> Iterator[str]:
    """PyTorch is made to need libucs, as it does in NVIDIA's containers."""
    other, original = system.lender.other_ucx(), "torch/lib/libtorch_global_deps.so"
    needy, target = folder / "needy.so", Path(system.lender.packages, original)
    run(system.tools / "patchelf", "--add-needed", "libucs.so.0", "--output", needy, target)
    mounts: list[str | Path] = ["--ro-bind", needy, target.resolve()]
    mounts += ["--ro-bind", other.parents[1], "/opt/other"]
    by_variable = partial(system.run, mounts=mounts, LD_LIBRARY_PATH="/opt/other/libucx/lib")
    yield "LD_LIBRARY_PATH gives it " + uses_ucx(by_variable, "/opt/other/libucx/lib")

    for name in ("libucm.so.0", "libucs.so.0", "libuct.so.0", "libucp.so.0"):
        shutil.copy(other / name, system.libraries)
    in_system = partial(system.run, mounts=mounts)
    yield "the system gives it " + uses_ucx(in_system, "/usr/lib64")
    version = json.loads(in_system("tersum-info", "--json"))["ucx"]["version"]
    expect(OTHER_UCX.endswith(version), f"tersum-info has UCX {version}")
    yield f"tersum-info has the system's UCX {version}"
    yield "it trains with that: " + train(in_system, 30)


def checks_of_git(lender: Lender, options: list[str], folder: Path) -> Iterator[str]:
    """pip builds the last commit with this machine's compiler and libraries."""
    venv = folder / "venv"
    run(lender.executable, "-m", "venv", venv)
    lender.lend(venv)
    shutil.copy(EXAMPLE, folder)

    def outside(*command: str | Path, **variables: str) -> str:
        path = f"{venv}/bin:{os.environ['PATH']}"
        return run("env", "-C", folder, "-u", "PYTHONPATH", *command, PATH=path, **variables)

    commit = run("git", "-C", ROOT, "rev-parse", "HEAD").strip()
    settings = [f"--config-settings=cmake.define.{option}" for option in options]
    url = f"git+{ROOT.as_uri()}@{commit}"
    yield "it installs in " + timed(lambda: outside("pip", "install", *settings, url))
    yield "it trains: " + train(outside, 30)
    other = lender.other_ucx()
    by_variable = partial(outside, LD_LIBRARY_PATH=str(other))
    yield "LD_LIBRARY_PATH gives it " + uses_ucx(by_variable, other)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("wheel", type=Path, nargs="?", help="of scripts/wheel.sh")
    parser.add_argument("--python", action="append", required=True, help="one with PyTorch")
    parser.add_argument("--git", action="store_true", help="also install from a git URL")
    parser.add_argument("-D", action="append", default=[], help="an option for CMake, with --git")
    options = parser.parse_args()
    if not shutil.which("micromamba"):
        parser.error("micromamba is not in PATH")
    lenders = []
    for python in options.python:
        try:
            found = os.path.abspath(shutil.which(python) or python)
            lenders.append(Lender(*json.loads(run(found, "-c", ABOUT_PYTHON))))
        except (Failure, OSError):
            parser.error(f"{python} is no Python with PyTorch")
    parts: list[tuple[str, Callable[..., Iterator[str]]]] = []
    if options.wheel:
        parts.append(("The wheel's contents", partial(checks_of_contents, options.wheel)))
    for lender in lenders if options.wheel else ():
        is_first = lender is lenders[0]
        checks = partial(checks_of_wheel, options.wheel.resolve(), lender, all_ucx=is_first)
        parts.append((f"The wheel with {lender}", checks))
    if options.git:
        parts.append((f"From git with {lenders[0]}", partial(checks_of_git, lenders[0], options.D)))
    WORK.mkdir(parents=True, exist_ok=True)
    passed = failed = 0
    for name, checks in parts:
        print(f"== {name}", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            try:
                for line in checks(Path(folder)):
                    passed += 1
                    print(f"   {line}", flush=True)
            except Failure as failure:
                failed += 1
                print(f"   FAILED: {failure}", flush=True)
    print(f"{passed} passed, {failed} failed")
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
