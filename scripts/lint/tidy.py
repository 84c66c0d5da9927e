"""Runs clang-tidy, which spends most of its time on the headers that all sources include.

So the sources of a top-level folder that have the same flags are written one after the other into
one file. If that fails, by a finding or because two of them use the same name, each subfolder is
checked in this way, and finally each source by itself. Input that has passed is not checked again.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from compile_flags import CompileFlags, includes
from one_check import ROOT, Check

HEADERS = {".h", ".hpp", ".cuh"}
# A program has a main() of its own, and Highway includes a source again for each instruction set.
STANDS_ALONE = re.compile(r"^(int main\(|#define HWY_TARGET_INCLUDE )", re.MULTILINE)
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "tersum/clang-tidy")
NEED_PYTORCH = ("integrations/tersum/torch/", "tests/simgpu/torch/")
NEEDS_MPI = ("examples/linking/mpi_backend.cpp", "tests/cluster/programs/mpi_calls.c")
PRINT_PYTORCH_INCLUDES = """
import importlib.util, sysconfig
torch = importlib.util.find_spec("torch").submodule_search_locations[0]
print(f"{torch}/include", f"{torch}/include/torch/csrc/api/include", sep="\\n")
print(sysconfig.get_path("include"))
"""


@functools.cache
def _folder_of_gcc() -> Path:
    """Leads to the standard library of `c++`. Clang would take that of the distribution's g++."""
    libgcc = subprocess.check_output(["c++", "-print-libgcc-file-name"], text=True)
    return Path(libgcc.strip()).resolve().parent


class TidyCheck(Check):
    """Remembers a pass in CACHE, for all clones, by a hash of all that the result depends on."""

    def __init__(self, tool: str, files: list[str], flags: list[str], reported: str) -> None:
        """Takes files with the same flags, and a pattern for the headers whose findings count."""
        super().__init__(f"clang-tidy {os.path.commonpath(files)}")
        self._tool, self._files, self._flags, self._reported = tool, files, flags, reported

    def _inputs(self) -> list[Path]:
        """The files, all that they include, and the configuration. Empty if they are not known."""
        others = [word for file in self._files[:-1] for word in ("-include", file)]
        command = ["c++", *self._flags, "-M", "-MT", "object", *others, self._files[-1]]
        found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
        if found.returncode:
            return []
        names = dict.fromkeys(re.findall(r"(?:\\ |[^\s\\])+", found.stdout))
        sources = [ROOT / name.replace("\\ ", " ") for name in names if name != "object:"]
        if not all(source.exists() for source in sources):
            return []
        return [*sources, ROOT / ".clang-tidy"]

    def _entry(self, inputs: list[Path]) -> Path:
        """The file in CACHE that stands for a pass with these inputs as they are now."""
        words = [subprocess.check_output([self._tool, "--version"], text=True), *self._flags]
        is_reported = re.compile(self._reported).search
        for path in inputs:
            counts = ROOT in path.parents and is_reported(os.path.normpath(path))
            words.append(f"{path} {bool(counts)} {hashlib.sha256(path.read_bytes()).hexdigest()}")
        return CACHE / hashlib.sha256("\n".join(words).replace(str(ROOT), "").encode()).hexdigest()

    def _findings_in(self, file: str, *flags: str) -> str:
        """Runs clang-tidy on one file."""
        options = ["--quiet", "--config-file=.clang-tidy", f"--header-filter={self._reported}"]
        flags = (f"--gcc-install-dir={_folder_of_gcc()}", *flags, *self._flags)
        return Check(self.name, [self._tool, *options, file, "--", *flags]).run()

    def _findings_together(self) -> str:
        """Runs clang-tidy on one file with the text of all."""
        folders = dict.fromkeys((ROOT / file).parent for file in self._files)
        with tempfile.NamedTemporaryFile(suffix=Path(self._files[0]).suffix) as unit:
            unit.write(b"\n".join((ROOT / file).read_bytes() for file in self._files))
            unit.flush()
            return self._findings_in(unit.name, *(f"-iquote{folder}" for folder in folders))

    def _parts(self) -> list[list[str]]:
        """Splits the files by their folders, or into single ones if they share a folder."""
        folders: dict[Path, list[str]] = {}
        for file in self._files:
            folders.setdefault(Path(file).parent, []).append(file)
        if len(folders) == 1:
            return [[file] for file in self._files]
        return list(folders.values())

    def _findings(self) -> str:
        """Checks the files together, and in parts if that fails."""
        if len(self._files) == 1:
            return self._findings_in(self._files[0])
        if not self._findings_together():
            return ""
        print(f"== {self.name}: its sources do not pass as one unit, so they are checked in parts")
        parts = (TidyCheck(self._tool, x, self._flags, self._reported) for x in self._parts())
        return "\n".join(filter(None, (check.run() for check in parts)))

    def run(self) -> str:
        inputs = self._inputs()
        entry = self._entry(inputs) if inputs else None
        if entry and entry.exists():
            return ""
        findings = self._findings()
        if entry and not findings and entry == self._entry(inputs):  # nothing was edited meanwhile
            with contextlib.suppress(OSError):  # without a cache it is only slower
                CACHE.mkdir(parents=True, exist_ok=True)
                entry.touch()
        return findings


def pytorch_flags(python: str) -> list[str] | None:
    """The flags for a file that includes PyTorch's headers. None if `python` has no PyTorch."""
    found = subprocess.run([python, "-c", PRINT_PYTORCH_INCLUDES], capture_output=True, text=True)
    if found.returncode:
        return None
    return ["-DTORCH_EXTENSION_NAME=lint", *(f"-isystem{f}" for f in found.stdout.splitlines())]


def _top_folder(file: str) -> str:
    """Returns the file's top-level folder, or its folder of tests, which has names of its own."""
    depth = 2 if file.startswith("tests/") else 1
    return "/".join(Path(file).parts[:depth])


def tidy_checks(tool: str, files: list[str], python: str, builds: list[Path]) -> Iterator[Check]:
    """One check for each unit of sources, and for each header that none of them includes."""
    missing = [build for build in builds if not (build / "compile_commands.json").exists()]
    if missing:
        yield Check("clang-tidy", problem=f"{missing[0]} is not configured; run cmake there first")
        return
    known = CompileFlags(builds)
    pytorch = pytorch_flags(python)
    included = {
        path
        for file in files
        for name in includes(ROOT / file)
        for path in (name, f"include/{name}", f"tests/{name}", f"{Path(file).parent}/{name}")
    }
    # Builds reach headers through symbolic links, so only the end of a path is certain.
    reported = "(^|/)(" + "|".join(file.replace(".", r"\.") for file in files) + ")$"
    units: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for file in files:
        suffix = Path(file).suffix
        if suffix in HEADERS and file in included:
            continue
        if suffix in (".cu", ".cuh"):
            continue  # device code is not C++: its compilers' warnings check it
        name = f"clang-tidy {file}"
        flags = known.of(ROOT / file)
        extra = pytorch if file.startswith(NEED_PYTORCH) else []
        if flags is None:
            yield Check(name, problem="no build compiles such a file; add --build build/simgpu")
        elif extra is None:
            yield Check(name, problem=f"needs PyTorch's headers; install torch for {python}")
        else:
            dialect = ["-xc", "-std=gnu23"] if suffix == ".c" else ["-xc++", "-std=c++23"]
            flags = [*dialect, *flags, f"-I{ROOT / 'include'}", *extra, "-w"]
            if file.startswith("bench/"):  # Those for GPUs borrow helpers of the tests.
                flags.append(f"-I{ROOT / 'tests'}")
            if file in NEEDS_MPI:  # `scripts/setup.sh tests` installs Open MPI's headers.
                flags += subprocess.getoutput("pkg-config --cflags ompi-c").split()
            text = (ROOT / file).read_text(encoding="utf-8")
            is_alone = suffix in HEADERS or STANDS_ALONE.search(text)
            place = file if is_alone else _top_folder(file)
            units.setdefault((place, tuple(flags)), []).append(file)
    for (_, own_flags), sources in sorted(units.items(), key=lambda unit: -len(unit[1])):
        yield TidyCheck(tool, sources, list(own_flags), reported)
