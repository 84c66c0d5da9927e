"""The programs of the last release's guide run unchanged against today's build."""

import json
import os
import re
import sys
import zipfile
from pathlib import Path

import pytest
from compatibility_support import BUILD, HERE, ROOT, run
from ports import free_port

ARCHIVE = HERE / "last_guide.zip"
with zipfile.ZipFile(ARCHIVE) as archive:
    PAGES = {Path(n).name: archive.read(n).decode() for n in archive.namelist() if n[-3:] == ".md"}
FILE = re.compile(r"# (\w+\.py)\n")
TOOLS = BUILD / "src/tools", BUILD / "bench/perf", BUILD / "bench/components"
# Each page's commands print these words so many times.
PRINTED = {
    "benchmarks.md": ("Out of bounds values : 0 OK", 5),
    "ddp.md": ("of the dense bytes", 2),
    "failures.md": ("of 4 ends after step 16", 4),
    "first-job.md": ("tersum: takes over", 1),
    "fsdp.md": ("tersum: takes over FSDP", 2),
    "horovod.md": ("of 2 has weights of norm", 4),
    "linking.md": ("MB in place of", 6),
    "troubleshooting.md": ("Presets of compressors", 1),
    "will-it-pay.md": ("TERSUM_COMPRESSOR=preset:lean", 1),
}
SLOW = "benchmarks.md", "failures.md", "fsdp.md", "linking.md"
# The programs in trainings/ use the adapters and DeepSpeed as these sections do.
NEED_FRAMEWORKS = "frameworks.md", "fsdp.md: Your own loop with DeepSpeed"


def blocks(text, language):
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.S | re.M)


def shell(script, folder):
    path = os.pathsep.join(map(str, [Path(sys.executable).parent, *TOOLS, os.environ["PATH"]]))
    variables = {"PATH": path, "HOME": folder, "OMP_NUM_THREADS": 1, "CUDA_VISIBLE_DEVICES": ""}
    return run("bash", "-eu", "-c", script, cwd=folder, **variables).stdout


def install(prefix):
    """Makes a prefix of today's headers and library, and the last release's examples."""
    with zipfile.ZipFile(ARCHIVE) as archive:
        archive.extractall(prefix / "share/doc/tersum")
    for folder in ("include", "lib"):
        (prefix / folder).symlink_to(BUILD / "python/tersum" / folder)


def test_no_page_with_commands_is_left_out():
    with_commands = {page for page, text in PAGES.items() if blocks(text, "sh")}
    assert with_commands == {"README.md", *PRINTED}  # The README's build and test the checkout.


@pytest.mark.parametrize(
    "page", [pytest.param(p, marks=[pytest.mark.long] * (p in SLOW)) for p in PRINTED]
)
def test_the_commands_run(tmp_path, page):
    for block in blocks(PAGES[page], "python"):
        if file := FILE.match(block):
            (tmp_path / file[1]).write_text(block)
    commands = blocks(PAGES[page], "sh")
    if page == "linking.md":  # Its first block would build Tersum anew.
        install(tmp_path / "tersum")
        del commands[0]
    script = "".join(commands)
    for address in set(re.findall(r"127\.0\.0\.1:\d+", script)):
        script = script.replace(address, f"127.0.0.1:{free_port()}")
    if page == "fsdp.md":  # as that page says for CPUs
        pytest.importorskip("transformers")
        script = script.replace("train.py", f"{ROOT}/bench/torch/as_on_gpus.py train.py")
    output = shell(script, tmp_path)
    words, times = PRINTED[page]
    assert output.count(words) == times, output


def test_the_fragments_in_python_run(tmp_path):
    sections = {}
    for page, text in sorted(PAGES.items()):
        for part in re.split(r"^## ", text, flags=re.M):
            name = f"{page}: {part.splitlines()[0]}"
            code = "".join(block for block in blocks(part, "python") if not FILE.match(block))
            if code and not name.startswith(NEED_FRAMEWORKS):
                sections[name] = code
    (tmp_path / "sections.json").write_text(json.dumps(sections))
    output = shell(
        f"tersum-run -n 2 -- python3 {ROOT}/tests/manual/fragments.py sections.json", tmp_path
    )
    assert sections and all(output.count(f"ran {name}\n") == 2 for name in sections), output


def test_the_readmes_fragment_in_cpp_runs(tmp_path):
    (code,) = blocks(PAGES["README.md"], "cpp")
    (tmp_path / "main.cpp").write_text(f"#include <tersum/tersum.hpp>\nint main() {{\n{code}}}\n")
    linking = f"-L{BUILD}/src -Wl,-rpath,{BUILD}/src -ltersum"
    compiling = f"g++ -std=c++20 -I{ROOT}/include main.cpp {linking}"
    shell(f"{compiling}\ntersum-run -n 2 -- ./a.out", tmp_path)
