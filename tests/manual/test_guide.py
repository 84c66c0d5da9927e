"""The guide's code runs, and prints what the guide says. CONTRIBUTING.md has the conventions."""

import json
import os
import re
import sys
from pathlib import Path

import pytest
from compatibility.compatibility_support import BUILD, ROOT, run

PAGES = {path.name: path.read_text(encoding="utf-8") for path in ROOT.glob("docs/guide/*.md")}
FILE = re.compile(r"# (\w+\.py)\n")
# tests/frameworks runs these blocks, and scripts/test_package.sh installs Tersum.
ELSEWHERE = ("frameworks.md", "fsdp.md: Your own loop with DeepSpeed", "install.md")


def blocks(text, language):
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.S | re.M)


def shell(script, folder, **more):
    folders = [Path(sys.executable).parent, BUILD / "src/tools", os.environ["PATH"]]
    path = os.pathsep.join(map(str, folders))
    variables = {"PATH": path, "OMP_NUM_THREADS": 1, "CUDA_VISIBLE_DEVICES": ""}
    return run("bash", "-eu", "-c", script, cwd=folder, **variables, **more).stdout


def check_the_plan(output):
    assert "is network-bound" in output.splitlines()[0], output
    for variable in "TERSUM_AUTO", "TERSUM_COMPRESSOR":
        assert f"{variable}=preset:lean" in output.splitlines()[-1]


def check_the_first_job(output):
    """The page's lines appear, apart from their figures."""
    shown = blocks(PAGES["first-job.md"], "text")[0].splitlines()
    for line in shown:
        assert line == "..." or re.match(r"\D*", line)[0] in output, output


def check_ddp(output):
    assert output.count(re.search(r"Each rank prints `(.*?)`", PAGES["ddp.md"])[1]) == 2, output


def check_the_trainer(output):
    """It has run twice, the second time from its checkpoint."""
    assert len(re.findall(r"tersum: takes over FSDP.* with preset:lean", output)) == 2, output
    sizes = re.findall(r"sends (\S+) (\w)B per step instead of (\S+) (\w)B", output)
    assert len(sizes) == 2, output
    for sent, unit, dense, dense_unit in sizes:
        assert float(sent) * (1 if unit == dense_unit else 1e-3) < 0.9 * float(dense), output
    assert output.count("# step 6:") == 2 * output.count("# step 4:") == 4
    weights = re.findall(r"# weights: ([0-9a-f]{16})", output)
    assert len(weights) == 4 and sorted(weights[:2]) == sorted(weights[2:]), output


def check_failures(output):
    assert sorted(re.findall(r"rank (\d) of 4 ends after step 16", output)) == list("0123"), output


def check_the_trainers(output):
    """The three runs are dense, with 4 bits and with top-k. Each has two ranks."""
    line = r"loss ([\d.]+), weights (\w+), sent ([\d.]+) MB in place of ([\d.]+) MB"
    found = re.findall(line, output)
    assert len(found) == 6 and "tersum:" not in output, output
    for first, second, most in zip(found[::2], found[1::2], (1.1, 0.25, 0.2)):
        assert first[1] == second[1] and float(first[0]) < 0.5, output
        assert float(first[2]) < most * float(first[3]), output
    assert len({hash_of_weights for _, hash_of_weights, _, _ in found}) == 3, output


CHECKS = {
    "linking.md": check_the_trainers,
    "will-it-pay.md": check_the_plan,
    "first-job.md": check_the_first_job,
    "ddp.md": check_ddp,
    "fsdp.md": check_the_trainer,
    "failures.md": check_failures,
}


WITH_COMMANDS = CHECKS.keys() | {n for n in PAGES if blocks(PAGES[n], "sh") and n not in ELSEWHERE}
# In CI, the last release's guide runs the programs of most other pages.
QUICK = "first-job.md", "linking.md", "troubleshooting.md", "will-it-pay.md"


@pytest.mark.parametrize(
    "page",
    [pytest.param(n, marks=[pytest.mark.long] * (n not in QUICK)) for n in sorted(WITH_COMMANDS)],
)
def test_the_commands_run(tmp_path, page):
    for block in blocks(PAGES[page], "python"):
        if file := FILE.match(block):
            (tmp_path / file[1]).write_text(block)
    script = "".join(blocks(PAGES[page], "sh"))
    if page == "fsdp.md":  # as that page says for CPUs
        script = script.replace("train.py", f"{ROOT}/bench/torch/as_on_gpus.py train.py")
    home = {}
    if page in ("linking.md", "benchmarks.md"):  # The finished build is installed, not a new one.
        installation = f'cmake --install {BUILD} --prefix "$HOME/tersum" > /dev/null\n'
        script = installation + script.replace(blocks(PAGES["linking.md"], "sh")[0], "")
        script = f'PATH="$HOME/tersum/bin:$PATH"\n{script}'
        home = {"HOME": tmp_path}
    output = shell(script, tmp_path, **home)
    assert output
    if page in CHECKS:
        CHECKS[page](output)


def test_the_fragments_run(tmp_path):
    sections = {}
    for page, text in sorted(PAGES.items()):
        for part in re.split(r"^## ", text, flags=re.M):
            name = f"{page}: {part.splitlines()[0]}"
            code = "".join(block for block in blocks(part, "python") if not FILE.match(block))
            if code and not name.startswith(ELSEWHERE):
                sections[name] = code
    (tmp_path / "sections.json").write_text(json.dumps(sections))
    program = Path(__file__).with_name("fragments.py")
    output = shell(f"tersum-run -n 2 -- {sys.executable} {program} sections.json", tmp_path)
    assert sections and all(output.count(f"ran {name}\n") == 2 for name in sections), output


def test_the_code_for_linking_is_that_of_the_example():
    source = "".join((ROOT / "examples/linking/train.cpp").read_text().split())
    shown = blocks(PAGES["linking.md"], "cpp")
    assert shown and all("".join(block.split()) in source for block in shown)


def test_an_older_standard_of_cpp_gets_one_error(tmp_path):
    (tmp_path / "old.cpp").write_text("#include <tersum/tersum.hpp>\n")
    compiler = "g++", "-std=c++17", "-fsyntax-only", f"-I{ROOT}/include"
    errors = re.findall(r": error: .*", run(*compiler, tmp_path / "old.cpp", check=False).stdout)
    assert len(errors) == 1 and "-std=c++20" in errors[0]
