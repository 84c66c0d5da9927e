"""The code in the manual runs."""

import os
import re
import sys

import pytest
from compatibility.compatibility_support import BUILD, ROOT, run

# What the README's lines take for granted, and what they promise.
BEFORE_README = """
import torch, tersum.torch
from torch.nn.parallel import DistributedDataParallel
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(256, 256, bias=False)
"""
AFTER_README = """
for step in range(3):
    model(torch.ones(256)).sum().backward()
counters = tersum.torch.statistics(model)
assert counters["dense_bytes"] // counters["sent_bytes"] == 7, counters
torch.distributed.destroy_process_group()
"""


def blocks(page, language):
    found = re.findall(rf"^```{language}\n(.*?)^```", (ROOT / page).read_text(), re.S | re.M)
    assert found, f"{page} has no {language}"
    return found


@pytest.mark.parametrize(
    ("page", "before", "after"),
    [("README.md", BEFORE_README, AFTER_README), ("docs/python-api.md", "", "")],
    ids=["README.md", "python-api.md"],
)
def test_python(tmp_path, page, before, after):
    (tmp_path / "program.py").write_text("\n".join([before, *blocks(page, "python"), after]))
    run(sys.executable, tmp_path / "program.py", ranks=2)


@pytest.mark.parametrize(
    ("language", "compiler"), [("cpp", ["g++", "-std=c++20"]), ("c", ["gcc", "-std=c99"])]
)
def test_cpp_and_c(tmp_path, language, compiler):
    """The one part without main() is held to examples/quick_start.cpp by readme.py."""
    (program,) = (block for block in blocks("docs/cpp.md", language) if "int main(" in block)
    source = tmp_path / f"program.{language}"
    source.write_text(program)
    linking = [f"-L{BUILD}/src", "-ltersum", "-o", tmp_path / "program"]
    run(*compiler, "-Wall", "-Werror", f"-I{ROOT}/include", source, *linking)
    run(tmp_path / "program", ranks=2, LD_LIBRARY_PATH=BUILD / "src")


@pytest.mark.parametrize("page", ["docs/tools.md", "docs/settings.md"])
def test_commands(tmp_path, page):
    folders = [BUILD / "src/tools", BUILD / "bench/perf", os.path.dirname(sys.executable)]
    path = os.pathsep.join([*map(str, folders), os.environ["PATH"]])
    for block in blocks(page, "sh"):
        assert run("bash", "-eu", "-c", block, cwd=tmp_path, PATH=path).stdout
