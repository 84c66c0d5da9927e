"""Chooses the tests of `scripts/test.sh --changed`.

usage: changed.py plan COMMIT    says what will run, and prints that plan as JSON
       changed.py ctest BUILD    prints the numbers of CTest's tests for the plan in $CHOSEN_TESTS

A changed part gets all of its CI tests, and the parts above it get their everyday tests.
The parts are the layers in docs/design/python.md, and the rows of a table in tests/README.md.
"""

from __future__ import annotations

import fnmatch
import json
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]
TESTS = ROOT / "tests"
ON_GPUS = {"cuda", "simgpu", "src/device", "torch/gpu"}  # These run only in the preset simgpu.


class Part(NamedTuple):
    """Some files of the tree, and the folders below tests/ that a change to them affects."""

    name: str
    paths: list[str]  # files, folders, or patterns as in a shell
    whole: list[str]
    quick: list[str]

    def has(self, file: str) -> bool:
        """Returns whether the file belongs to this part."""
        return any(fnmatch.fnmatchcase(file, x) or file.startswith(f"{x}/") for x in self.paths)


def read_parts() -> list[Part]:
    """Returns all parts. A file belongs to the first that has it."""
    layers = runpy.run_path(str(TESTS / "architecture/python_layers.py"))["read_layers"](ROOT)
    parts = []
    for index, layer in enumerate(layers):
        stems = [f"integrations/{entry.replace('.', '/')}" for entry in layer.entries]
        above = [folder for other in layers[index + 1 :] for folder in other.tests]
        paths = [*stems, *(f"{stem}.py" for stem in stems)]
        parts.append(Part(layer.name, paths, layer.tests, above))
    text = (TESTS / "README.md").read_text(encoding="utf-8")
    table = text.split("<!-- changed:begin -->")[1].split("<!-- changed:end -->")[0]
    others = []
    for row in table.strip().splitlines()[2:]:
        _, name, *cells = row.split("|")
        paths, whole, quick = (re.findall(r"`([^`]+)`", cell) for cell in cells[:3])
        if "all layers" in cells[2]:
            quick += [folder for layer in layers for folder in layer.tests]
        others.append(Part(name.strip(), paths, whole, quick))
    documents, *others = others
    return [documents, *parts, *parts_of_tests(), *others]


def parts_of_tests() -> list[Part]:
    """Returns a part for each folder that has tests of its own, with the deepest first."""
    patterns = "test_*.py", "*/CMakeLists.txt", "torch/*/CMakeLists.txt"
    files = [*TESTS.rglob(patterns[0]), *TESTS.glob(patterns[1]), *TESTS.glob(patterns[2])]
    names = {file.parent.relative_to(TESTS).as_posix() for file in files} | ON_GPUS
    return [Part(f"tests/{x}", [f"tests/{x}"], [x], []) for x in sorted(names, reverse=True)]


def users_of(file: str) -> list[str]:
    """Returns the folders below tests/ whose tests need this helper, pin or fixture."""
    path = ROOT / file
    is_test = path.match("test_*.py") or path.match("*_test.cpp")
    if TESTS not in path.parents or is_test or path.suffix == ".md":
        return []
    tests = [one for one in TESTS.rglob("*") if one.suffix in (".py", ".cpp", ".hpp")]
    if path.name in ("conftest.py", "requirements.txt") and path.parent != TESTS:
        users = [one for one in tests if path.parent in one.parents]
    else:
        imported = rf"^(from|import) {re.escape(path.stem)}\b"
        uses = re.compile(rf'{imported}|["/]{re.escape(path.name)}"', re.MULTILINE)
        users = [one for one in tests if uses.search(one.read_text(encoding="utf-8"))]
    parts = parts_of_tests()
    folders = []
    for name in (one.relative_to(ROOT).as_posix() for one in users):
        folders += next((part.whole for part in parts if part.has(name)), [])
    return folders


def changed_files(commit: str) -> list[str]:
    """Returns the files that differ from the commit, also new ones. A moved file counts twice."""
    files = []
    for words in (
        ["diff", "--name-only", "--no-renames", "-z", commit, "--"],
        ["ls-files", "--others", "--exclude-standard", "-z"],
    ):
        done = subprocess.run(["git", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True)
        if done.returncode:
            sys.exit(f"test.sh: git cannot compare this tree with '{commit}'. Name a commit of it.")
        files += done.stdout.split("\0")[:-1]
    return files


def plan(files: list[str]) -> dict[str, list[str]]:
    """Returns the changed parts, and the folders whose CI tests or only everyday tests run."""
    parts = read_parts()
    changed = [next(part for part in parts if part.has(file)) for file in files]
    whole = {folder for part in changed for folder in part.whole}
    whole |= {folder for file in files for folder in users_of(file)}
    quick = {folder for part in changed for folder in part.quick} - whole - ON_GPUS
    names = list(dict.fromkeys(part.name for part in changed))
    presets = ["dev"] * bool(whole - ON_GPUS or quick) + ["simgpu"] * bool(whole & ON_GPUS)
    return {"parts": names, "whole": sorted(whole), "quick": sorted(quick), "presets": presets}


def is_chosen(test: dict[str, Any], build: Path, chosen: dict[str, list[str]]) -> bool:
    """Returns whether a test in CTest's list runs. A suite of pytest then chooses further."""
    properties = {one["name"]: one["value"] for one in test["properties"]}
    labels, command = properties.get("LABELS", []), test.get("command", [])
    if "long" in labels:
        return False
    folders = chosen["whole"] + (chosen["quick"] if "everyday" in labels else [])
    if "pytest" in command:
        files = (Path(word).resolve() for word in command if word.endswith(".py"))
        return any(os.path.relpath(file.parent, TESTS) in folders for file in files)
    place = Path(properties["WORKING_DIRECTORY"]).resolve()
    top = build / "tests" if build in place.parents else TESTS
    return os.path.relpath(place, top) in folders or test["name"] == "architecture.tree"


def numbers(build: Path) -> str:
    """Returns the argument of `ctest -I` that runs the chosen tests."""
    chosen = json.loads(os.environ["CHOSEN_TESTS"])
    listed = subprocess.check_output(["ctest", "--test-dir", build, "--show-only=json-v1"])
    tests = enumerate(json.loads(listed)["tests"], 1)
    return ",".join(["0,0,0", *(str(n) for n, test in tests if is_chosen(test, build, chosen))])


def main(action: str, argument: str) -> None:
    """Prints what the action asks for. The words for the user go to the standard error."""
    if action == "ctest":
        print(numbers(Path(argument).resolve()))
        return
    chosen = plan(changed_files(argument))
    lines = [f"== Changed since {argument}: {'; '.join(chosen['parts']) or 'nothing'}"]
    if not chosen["parts"]:
        lines.append("== To test what you have committed, name an earlier commit")
    for kind, words in (
        ("whole", "All of CI's tests in"),
        ("quick", "The everyday tests in"),
    ):
        if chosen[kind]:
            lines.append(f"== {words}: {', '.join(chosen[kind])}")
    print(*lines, sep="\n", file=sys.stderr)
    print(json.dumps(chosen))


if __name__ == "__main__":
    main(*sys.argv[1:])
