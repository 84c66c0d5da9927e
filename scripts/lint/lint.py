"""Checks format, lint and types of every file that scripts/lint/exempt.txt does not list.

C and C++ get clang-format and clang-tidy, CUDA gets clang-format, Python ruff, shell shellcheck.
Python outside tests/ also gets mypy, and GitHub's workflows get actionlint.
One run of a tool counts as one check.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from one_check import ROOT, Check
from tidy import HEADERS, tidy_checks

EXEMPT = "scripts/lint/exempt.txt"
TOOLS = ("clang-format", "clang-tidy", "ruff", "mypy", "shellcheck")
ACTIONLINT = "actionlint=1.7.12"  # of conda-forge; its makers publish none on PyPI
SOURCES = {".c", ".cpp", ".cu"}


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
        help="a folder with compile_commands.json; may be repeated (default: build/dev)",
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
    todo = list(checks(files, arguments.python, arguments.build or [ROOT / "build/dev"]))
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
