"""The code in the README and the reference runs. tests/manual runs that of the guide."""

import os
import re
import sys

import pytest
from compatibility.compatibility_support import BUILD, ROOT, run

# What the README's example promises.
AFTER_README = """
counters = reducer.statistics()
assert round(100 * counters["sent_bytes"] / counters["dense_bytes"]) == 13, counters
"""


def blocks(page, language):
    found = re.findall(rf"^```{language}\n(.*?)^```", (ROOT / page).read_text(), re.S | re.M)
    assert found, f"{page} has no {language}"
    return found


@pytest.mark.parametrize(
    ("page", "after"),
    [("README.md", AFTER_README), ("docs/reference/python.md", "")],
    ids=["README.md", "python.md"],
)
def test_python(tmp_path, page, after):
    (tmp_path / "program.py").write_text("\n".join([*blocks(page, "python"), after]))
    run(sys.executable, tmp_path / "program.py", ranks=2)


@pytest.mark.parametrize(
    ("language", "compiler"), [("cpp", ["g++", "-std=c++20"]), ("c", ["gcc", "-std=c99"])]
)
def test_cpp_and_c(tmp_path, language, compiler):
    """The one part without main() is held to examples/quick_start.cpp by readme.py."""
    (program,) = (
        block for block in blocks("docs/reference/cpp.md", language) if "int main(" in block
    )
    source = tmp_path / f"program.{language}"
    source.write_text(program)
    linking = [f"-L{BUILD}/src", "-ltersum", "-o", tmp_path / "program"]
    run(*compiler, "-Wall", "-Werror", f"-I{ROOT}/include", source, *linking)
    run(tmp_path / "program", ranks=2, LD_LIBRARY_PATH=BUILD / "src")


@pytest.mark.parametrize("page", ["docs/reference/tools.md", "docs/reference/settings.md"])
def test_commands(tmp_path, page):
    folders = [BUILD / "src/tools", BUILD / "bench/perf", os.path.dirname(sys.executable)]
    path = os.pathsep.join([*map(str, folders), os.environ["PATH"]])
    for block in blocks(page, "sh"):
        assert run("bash", "-eu", "-c", block, cwd=tmp_path, PATH=path).stdout
