"""Checks format, lint and types of every file that scripts/lint/exempt.txt does not list.

C and C++ get clang-format and clang-tidy, CUDA gets clang-format, Python ruff, shell shellcheck.
Python outside tests/ also gets mypy, and GitHub's workflows get actionlint.
One run of a tool counts as one check. clang-tidy does not run again on input that it has passed.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from compile_flags import CompileFlags, includes

ROOT = Path(__file__).resolve().parents[2]
EXEMPT = "scripts/lint/exempt.txt"
TOOLS = ("clang-format", "clang-tidy", "ruff", "mypy", "shellcheck")
ACTIONLINT = "actionlint=1.7.12"  # of conda-forge; its makers publish none on PyPI
HEADERS = {".h", ".hpp", ".cuh"}
SOURCES = {".c", ".cpp", ".cu"}
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "tersum/clang-tidy")
NEED_PYTORCH = ("integrations/tersum/torch/", "tests/simgpu/torch/")
PRINT_PYTORCH_INCLUDES = """
import importlib.util, sysconfig
torch = importlib.util.find_spec("torch").submodule_search_locations[0]
print(f"{torch}/include", f"{torch}/include/torch/csrc/api/include", sep="\\n")
print(sysconfig.get_path("include"))
"""


@dataclass
class Check:
    """One run of a tool. A check that cannot run has a `problem` in place of a command."""

    name: str
    command: Sequence[str] = ()
    problem: str = ""

    def run(self) -> str:
        """What is wrong; empty if the check passes."""
        if self.problem:
            return self.problem
        done = subprocess.run(
            self.command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        return (done.stdout.strip() or f"exit status {done.returncode}") if done.returncode else ""


class TidyCheck(Check):
    """Remembers a pass in CACHE, for all clones, by a hash of all that the result depends on."""

    def __init__(self, tool: str, file: str, flags: list[str], reported: str) -> None:
        """reported: a pattern for the headers whose findings count."""
        options = ["--quiet", f"--header-filter={reported}"]
        super().__init__(f"clang-tidy {file}", [tool, *options, file, "--", *flags])
        self._tool, self._file, self._flags, self._reported = tool, file, flags, reported

    def _inputs(self) -> list[Path]:
        """The file, all that it includes, and the configuration. Empty if they are not known."""
        command = ["c++", *self._flags, "-M", "-MT", "object", self._file]
        found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
        if found.returncode:
            return []
        names = re.findall(r"(?:\\ |[^\s\\])+", found.stdout)[1:]
        settings = [folder / ".clang-tidy" for folder in (ROOT / self._file).parents]
        sources = [ROOT / name.replace("\\ ", " ") for name in names]
        if not all(source.exists() for source in sources):
            return []
        return sources + [one for one in settings if one.exists()]

    def _entry(self, inputs: list[Path]) -> Path:
        """The file in CACHE that stands for a pass with these inputs as they are now."""
        words = [subprocess.check_output([self._tool, "--version"], text=True), *self._flags]
        is_reported = re.compile(self._reported).search
        for path in inputs:
            counts = ROOT in path.parents and is_reported(os.path.normpath(path))
            words.append(f"{path} {bool(counts)} {hashlib.sha256(path.read_bytes()).hexdigest()}")
        return CACHE / hashlib.sha256("\n".join(words).replace(str(ROOT), "").encode()).hexdigest()

    def run(self) -> str:
        inputs = self._inputs()
        entry = self._entry(inputs) if inputs else None
        if entry and entry.exists():
            return ""
        findings = super().run()
        if entry and not findings and entry == self._entry(inputs):  # nothing was edited meanwhile
            with contextlib.suppress(OSError):  # without a cache it is only slower
                CACHE.mkdir(parents=True, exist_ok=True)
                entry.touch()
        return findings


def files_of_tree() -> Iterator[str]:
    """All files but those of builds and virtual environments. An archive has no git to ask."""
    for folder, folders, names in os.walk(ROOT):
        if "CMakeCache.txt" in names or "pyvenv.cfg" in names:
            folders.clear()
            continue
        ignored = ("build", "dist", "shared") if Path(folder) == ROOT else ()
        hidden = {name for name in folders if name.startswith(".")} - {".ci", ".github"}
        folders[:] = [name for name in folders if name not in hidden and name not in ignored]
        yield from (Path(folder, name).relative_to(ROOT).as_posix() for name in names)


def language(file: str) -> str:
    """One of "c++", "python" and "shell"; empty for other files."""
    suffix = Path(file).suffix
    if suffix in HEADERS | SOURCES:
        return "c++"
    if suffix:
        return {".py": "python", ".pyi": "python", ".sh": "shell"}.get(suffix, "")
    with open(ROOT / file, "rb") as stream:
        interpreter = re.match(rb"#!.*(python|sh\b)", stream.readline(200))
    return {b"python": "python", b"sh": "shell"}[interpreter[1]] if interpreter else ""


def pytorch_flags(python: str) -> list[str] | None:
    """The flags for a file that includes PyTorch's headers. None if `python` has no PyTorch."""
    found = subprocess.run([python, "-c", PRINT_PYTORCH_INCLUDES], capture_output=True, text=True)
    if found.returncode:
        return None
    return ["-DTORCH_EXTENSION_NAME=lint", *(f"-isystem{f}" for f in found.stdout.splitlines())]


def tidy_checks(tool: str, files: list[str], python: str, builds: list[Path]) -> Iterator[Check]:
    """One check for each source, and for each header that none of `files` includes."""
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
            dialect = ["-xc", "-std=gnu11"] if suffix == ".c" else ["-xc++", "-std=c++20"]
            flags = [*dialect, *flags, f"-I{ROOT / 'include'}", *extra, "-w"]
            yield TidyCheck(tool, file, flags, reported)


def workflow_check(files: list[str], shellcheck: str) -> Check:
    """With an actionlint in PATH, or else with one that micromamba installs below build/."""
    prefix = ROOT / "build" / ACTIONLINT.replace("=", "-")
    tool = shutil.which("actionlint") or os.fspath(prefix / "bin/actionlint")
    if not os.access(tool, os.X_OK):
        if not shutil.which("micromamba"):
            return Check("actionlint", problem="put actionlint or micromamba into PATH")
        options = ["--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
        install = ["micromamba", "create", *options, "--prefix", os.fspath(prefix), ACTIONLINT]
        if problem := Check("micromamba", install).run():
            return Check("actionlint", problem=problem)
    return Check("actionlint", [tool, f"-shellcheck={shellcheck}", "-pyflakes=", *files])


def checks(files: list[str], python: str, builds: list[Path]) -> Iterator[Check]:
    """The checks of `files`, with the tools that lie beside `python`."""
    folder = Path(shutil.which(python) or python).absolute().parent
    tool = {name: os.fspath(folder / name) for name in TOOLS}
    missing = [name for name in TOOLS if not os.access(tool[name], os.X_OK)]
    for name in missing:
        remedy = f"{python} -m pip install -r scripts/lint/requirements.txt"
        yield Check(name, problem=f"{tool[name]} is missing; run {remedy}")
    if missing:
        return
    cpp, py, shell = ([f for f in files if language(f) == x] for x in ("c++", "python", "shell"))
    typed = [file for file in py if not file.startswith("tests/")]
    for name, options, group in (
        ("clang-format", ["--dry-run", "--Werror"], cpp),
        ("ruff check", ["--no-cache", "--output-format=concise"], py),
        ("ruff format", ["--no-cache", "--check"], py),
        ("shellcheck", ["--external-sources"], shell),
        ("mypy", ["--scripts-are-modules"], typed),
    ):
        if group:
            program, *words = name.split()
            yield Check(name, [tool[program], *words, *options, *group])
    if workflows := [file for file in files if file.startswith(".github/workflows/")]:
        yield workflow_check(workflows, tool["shellcheck"])
    if cpp:
        yield from tidy_checks(tool["clang-tidy"], cpp, python, builds)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="lint.sh", description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="only these files (default: all)")
    parser.add_argument(
        "--python",
        default=sys.executable,
        help="a Python that has scripts/lint/requirements.txt and PyTorch installed",
    )
    parser.add_argument(
        "--build",
        action="append",
        type=Path,
        help="a folder with compile_commands.json; may be repeated (default: build/release)",
    )
    parser.add_argument("--jobs", "-j", type=int, default=os.cpu_count(), help="checks at a time")
    arguments = parser.parse_args()
    for file in arguments.files:
        if not file.is_file() or ROOT not in file.resolve().parents:
            parser.error(f"{file} is not a file below {ROOT}")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    lines = (ROOT / EXEMPT).read_text(encoding="utf-8").splitlines()
    exempt = {line for line in lines if line and not line.startswith("#")}
    given = {file.resolve().relative_to(ROOT).as_posix() for file in arguments.files}
    files = sorted((given or set(files_of_tree())) - exempt)
    todo = list(checks(files, arguments.python, arguments.build or [ROOT / "build/release"]))
    gone = sorted(file for file in exempt if not (ROOT / file).exists())
    if gone and not given:  # a new file at such a path would escape the checks
        todo.append(Check(EXEMPT, problem=f"correct or remove these paths: {' '.join(gone)}"))
    failed = 0
    with ThreadPoolExecutor(arguments.jobs) as pool:
        for check, findings in zip(todo, pool.map(lambda one: one.run(), todo)):
            if findings:
                failed += 1
                print(f"== {check.name}: FAILED\n{findings}", flush=True)
    print(f"{len(todo) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
