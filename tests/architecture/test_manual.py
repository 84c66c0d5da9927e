"""The code in the README and the reference runs. tests/manual runs that of the guide."""

import os
import re
import sys

import pytest
from compatibility.compatibility_support import BUILD, ROOT, run


def blocks(page, language):
    found = re.findall(rf"^```{language}\n(.*?)^```", (ROOT / page).read_text(), re.S | re.M)
    assert found, f"{page} has no {language}"
    return found


def test_python(tmp_path):
    (tmp_path / "program.py").write_text("\n".join(blocks("docs/reference/python.md", "python")))
    run(sys.executable, tmp_path / "program.py", ranks=2)


def build_and_run(source, compiler):
    program = source.with_suffix("")
    linking = [f"-L{BUILD}/src", "-ltersum", "-o", program]
    run(*compiler, "-Wall", "-Werror", f"-I{ROOT}/include", source, *linking)
    run(program, ranks=2, LD_LIBRARY_PATH=BUILD / "src")


def test_the_cpp_of_the_first_page(tmp_path):
    (lines,) = blocks("README.md", "cpp")
    ending = "return exchange.statistics().sent_bytes < gradient.size() ? 0 : 1;"
    source = tmp_path / "program.cpp"
    source.write_text(f"#include <tersum/tersum.hpp>\nint main() {{\n{lines}{ending}\n}}\n")
    build_and_run(source, ["g++", "-std=c++20"])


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
    build_and_run(source, compiler)


@pytest.mark.parametrize("page", ["docs/reference/tools.md", "docs/reference/settings.md"])
def test_commands(tmp_path, page):
    folders = [BUILD / "src/tools", BUILD / "bench/perf", os.path.dirname(sys.executable)]
    path = os.pathsep.join([*map(str, folders), os.environ["PATH"]])
    for block in blocks(page, "sh"):
        assert run("bash", "-eu", "-c", block, cwd=tmp_path, PATH=path).stdout


def test_the_manual_has_the_setting_and_the_release_with_which_torchtitan_is_tried():
    recipe = (ROOT / "tests/starters/programs/titan_recipe.py").read_text()
    (setting,) = re.findall(r"config\.(training\.\w+_graphs = True)", recipe)
    pins = (ROOT / "tests/starters/requirements/torchtitan.txt").read_text()
    (release,) = re.findall(r"torchtitan==([\d.]+)\.\*", pins)
    guide = (ROOT / "docs/guide/frameworks.md").read_text()
    assert f"`{setting}` in the recipe | {release} |" in guide
    assert f"`{setting}`" in (ROOT / "docs/reference/pytorch.md").read_text()
