"""scripts/lint.sh fails on what is planted in a new file, and leaves exempt files alone."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ["lint.sh", "lint/lint.py", "lint/compile_flags.py", "lint/one_check.py", "lint/tidy.py"]
INTEGER_DIVISION = "inline double half(int count) {\n  return 1.0 * (count / 2);\n}\n"
NEEDS_FLAGS = "#ifndef FROM_THE_BUILD\n#error no flags\n#endif\n"
CLEAN = {
    "src/new.cpp": NEEDS_FLAGS + '#include "new.hpp"\n',
    "src/new.hpp": "int twice(int count);\n",
    "src/new.py": "def twice(count: int) -> int:\n    return 2 * count\n",
    "src/new.sh": '#!/bin/sh\necho "$1"\n',
}


@pytest.fixture
def tree(tmp_path, tmp_path_factory, monkeypatch):
    """A tree without git, whose build has a unity file and a precompiled header."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
    for folder in ("scripts/lint", "src", "tests", "build/dev"):
        (tmp_path / folder).mkdir(parents=True)
    scripts = [f"scripts/{name}" for name in SCRIPTS]
    for name in [*scripts, "pyproject.toml", ".clang-format", ".clang-tidy"]:
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "scripts/lint/exempt.txt").write_text("\n".join([*scripts, "src/old.hpp"]))
    (tmp_path / "src/old.hpp").write_text(INTEGER_DIVISION.replace(" ", "   "))
    build = tmp_path / "build/dev"
    (build / "unity.cxx").write_text(f'#include "{tmp_path}/src/new.cpp"\n')
    command = "c++ -DFROM_THE_BUILD --param=x=1 -include cmake_pch.hxx -c unity.cxx"
    entry = {"directory": str(build), "command": command, "file": "unity.cxx"}
    (build / "compile_commands.json").write_text(json.dumps([entry]))
    return tmp_path


def lint(tree, files, *arguments, python=sys.executable):
    """The names of the checks that fail once `files` are written, and how many pass."""
    for name, text in files.items():
        (tree / name).write_text(text)
    command = [tree / "scripts/lint.sh", "--python", python, *arguments]
    done = subprocess.run(command, cwd=tree, capture_output=True, text=True, timeout=300)
    print(done.stdout, done.stderr)
    failed = re.findall(r"^== (.*): FAILED$", done.stdout, re.MULTILINE)
    counts = re.fullmatch(r"(\d+) passed, (\d+) failed", done.stdout.splitlines()[-1])
    assert int(counts[2]) == len(failed)
    assert done.returncode == (1 if failed else 0)
    return failed, int(counts[1])


def test_clean_files_pass_every_tool(tree):
    assert lint(tree, CLEAN) == ([], 6)


@pytest.mark.parametrize(
    ("name", "text", "check"),
    [
        ("src/new.py", "def twice(count: int) -> str:\n    return 2 * count\n", "mypy"),
        ("src/new.py", "def twice(count):\n    return 2 * count\n", "mypy"),
        ("tests/test_new.py", "import os\n", "ruff check"),
        ("tests/test_new.py", "count=2\n", "ruff format"),
        ("src/tool", "#!/bin/sh\necho $1\n", "shellcheck"),
        ("src/new.cpp", "int  count ;\n", "clang-format"),
        ("src/new.cpp", INTEGER_DIVISION, "clang-tidy src/new.cpp"),
        ("src/alone.hpp", INTEGER_DIVISION, "clang-tidy src/alone.hpp"),
        ("src/new.cu", "int  count ;\n", "clang-format"),
    ],
)
def test_a_planted_finding_fails(tree, name, text, check):
    assert lint(tree, {name: text})[0] == [check]


@pytest.mark.skipif(
    not (shutil.which("actionlint") or shutil.which("micromamba")),
    reason="needs actionlint or micromamba",
)
def test_a_workflow_without_a_runner_fails(tree):
    (tree / ".github/workflows").mkdir(parents=True)
    name, job = ".github/workflows/new.yml", "on: push\njobs:\n  a:\n    steps:\n      - run: ls\n"
    assert lint(tree, {name: job + "    runs-on: ubuntu-24.04\n"}) == ([], 1)
    assert lint(tree, {name: job}) == (["actionlint"], 0)


def test_a_finding_in_a_new_header_fails_the_source_that_includes_it(tree):
    files = {"src/new.cpp": CLEAN["src/new.cpp"], "src/new.hpp": INTEGER_DIVISION}
    assert lint(tree, files)[0] == ["clang-tidy src/new.cpp"]


def test_the_sources_of_a_folder_are_one_check_that_names_the_file_of_a_finding(tree, capsys):
    (tree / "src/below").mkdir()
    files = {**CLEAN, "src/other.cpp": '#include "new.hpp"\n', "src/below/third.cpp": ""}
    assert lint(tree, files) == ([], 6)
    assert "in parts" not in capsys.readouterr().out
    assert lint(tree, {"src/other.cpp": INTEGER_DIVISION})[0] == ["clang-tidy src"]
    assert "src/other.cpp:2:" in capsys.readouterr().out


def test_two_sources_of_a_folder_may_use_the_same_name(tree):
    own = "static int count = 0;\n"
    assert lint(tree, {"src/new.cpp": own, "src/other.cpp": own}) == ([], 2)


def test_clang_tidy_runs_again_only_if_its_input_has_changed(tree, tmp_path_factory):
    tools, calls = tmp_path_factory.mktemp("tools"), tree / "calls"
    for name in "python", "clang-format", "clang-tidy", "ruff", "mypy", "shellcheck":
        (tools / name).write_text("#!/bin/sh\n")
        (tools / name).chmod(0o755)
    fake = f'[ "$1" = --version ] || {{ echo >> {calls}; ! grep -q finding src/new.hpp; }}'
    (tools / "clang-tidy").write_text(f"#!/bin/sh\n{fake}\n")

    def runs(files, where=tree):
        calls.write_text("")
        return len(lint(where, files, python=tools / "python")[0]), len(calls.read_text())

    sources = {"src/new.cpp": '#include "new.hpp"\n#include "old.hpp"\n', "src/new.hpp": ""}
    assert runs(sources) == (0, 1)
    clone = shutil.copytree(tree, tmp_path_factory.mktemp("other") / "clone")
    assert runs({}, clone) == (0, 0)
    assert runs({"src/old.hpp": "// a comment\n"}) == (0, 1)
    assert runs({".clang-tidy": "Checks: '*'\n"}) == (0, 1)
    database = "build/dev/compile_commands.json"
    assert runs({database: (tree / database).read_text().replace("-DFROM", "-DNOT")}) == (0, 1)
    exempt = "scripts/lint/exempt.txt"
    assert runs({exempt: (tree / exempt).read_text().replace("src/old.hpp", "")}) == (0, 1)
    assert runs({"src/new.hpp": "// a finding\n"}) == runs({}) == (1, 1)


def test_an_exempt_header_is_left_alone_where_a_new_source_includes_it(tree):
    assert lint(tree, {"src/new.cpp": '#include "old.hpp"\n'}) == ([], 2)


def test_tests_need_no_annotations(tree):
    assert lint(tree, {"tests/test_new.py": "def twice(count):\n    return 2 * count\n"}) == ([], 2)


def test_only_the_given_files_are_checked(tree):
    files = {"src/bad.py": "import os\n", "src/new.sh": CLEAN["src/new.sh"]}
    assert lint(tree, files, "src/new.sh") == ([], 1)


def test_a_missing_tool_fails(tree):
    assert "clang-tidy" in lint(tree, {}, python=tree / "python")[0]


def test_an_exempt_path_without_a_file_fails(tree):
    (tree / "src/old.hpp").unlink()
    assert lint(tree, {})[0] == ["scripts/lint/exempt.txt"]
