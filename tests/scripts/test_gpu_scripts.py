"""What prepares and measures on a real GPU: the choice of cards, gpu.sh --quick, the chart."""

import argparse
import importlib.util
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
CUDA_13 = "75;80;86;89;90;100;120"
CUDA_12_5 = "70;75;80;86;89;90"


def load(path):
    spec = importlib.util.spec_from_file_location(Path(path).stem, ROOT / path)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


load("bench/quick_steps.py")
quick = load("bench/gpu_quick.py")


def choose(folder, wanted, cards, known):
    script = folder / "choose.cmake"
    script.write_text(
        "cmake_minimum_required(VERSION 4.4)\n"
        f'include("{ROOT}/cmake/TersumCudaArchitectures.cmake")\n'
        f'tersum_choose_architectures(chosen "{wanted}" "{cards}" "{known}")\n'
        'message(STATUS "chosen=${chosen}")\n'
    )
    return subprocess.run(["cmake", "-P", script], capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("wanted", "cards", "known", "chosen"),
    [
        ("", "89;86;89", CUDA_13, "86;89"),
        ("native", "75", CUDA_13, "75"),
        ("", "120", CUDA_12_5, "90"),
        ("", "61;86", CUDA_12_5, "86"),
        ("", "", CUDA_13, "75-real;80-real;90"),
        ("80-real;90", "86", CUDA_13, "80-real;90"),
        ("all", "86", CUDA_13, "75-real;80-real;90;100-real;120"),
        ("all", "", CUDA_12_5, "75-real;80-real;90"),
    ],
)
def test_a_build_is_for_the_cards_asked_for_or_present(tmp_path, wanted, cards, known, chosen):
    assert f"-- chosen={chosen}\n" in choose(tmp_path, wanted, cards, known).stdout


@pytest.mark.parametrize(
    ("wanted", "says"), [("70", "7.5 or newer"), ("8.6", "86;90"), ("120", "newer toolkit")]
)
def test_cards_that_cannot_be_built_for_are_refused_with_the_cure(tmp_path, wanted, says):
    result = choose(tmp_path, wanted, "", CUDA_12_5)
    assert result.returncode != 0
    assert says in " ".join(result.stderr.split())


@pytest.mark.parametrize(
    ("taken", "chosen"),
    [("c++ g++-14", "c++"), ("g++-12 g++-13 g++-14", "g++-14"), ("g++-12", "g++-12"), ("", "")],
)
def test_nvcc_gets_the_newest_host_compiler_that_it_takes(tmp_path, taken, chosen):
    programs = dict.fromkeys(["c++", "g++-12", "g++-14", "g++-15"], "")
    programs["nvcc"] = f'case " {taken} " in *" ${{2##*/}} "*) ;; *) exit 1 ;; esac'
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (script := tmp_path / "choose.cmake").write_text(
        "cmake_minimum_required(VERSION 4.4)\n"
        f'set(ENV{{PATH}} "{tmp_path}")\n'
        f'include("{ROOT}/cmake/TersumCudaHostCompiler.cmake")\n'
        f'tersum_cuda_host_compiler(chosen "{tmp_path}/nvcc" "{tmp_path}/c++")\n'
        'message(STATUS "${chosen}")\n'
    )
    said = subprocess.check_output(["cmake", "-P", script], text=True)
    assert said == f"-- {chosen and tmp_path / chosen}\n"


@pytest.mark.parametrize(
    ("header", "call", "is_taken"),
    [
        ("string", 'std::string("ab").contains("a")', True),
        ("print", 'std::print("a")', False),
        ("ranges", "std::ranges::to<std::vector<int>>(std::views::iota(0, 2))", False),
    ],
)
def test_the_check_of_syntax_refuses_what_gcc_13_lacks(tmp_path, header, call, is_taken):
    check = load("scripts/lint/check_syntax.py")
    if not check.passes(["scripts/common/gcc13.sh"]):
        pytest.skip("there is neither g++ 13 nor micromamba")
    source = f"#include <{header}>\n#include <vector>\nvoid planted() {{ {call}; }}\n"
    (tmp_path / "a.cpp").write_text(source)
    command = f"{ROOT}/build/gcc13-tool/bin/g++ -std=c++23 -o a.o -c a.cpp"
    entry = {"directory": str(tmp_path), "file": "a.cpp", "command": command}
    assert check.passes(check.front_end(entry)) == is_taken


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_a_step_is_stopped_with_its_children_and_its_tests_are_counted(tmp_path):
    run = quick.Run(tmp_path, 600)
    script = "set -m; sleep 600 & echo '[       OK ] A.B (1 ms)'; echo $!; wait"
    step = run.start("hangs", 1, "bash", "-c", script)
    while step.output().count("\n") < 2:
        time.sleep(0.01)
    step.end = 0
    assert not run.finish(step)
    while is_running(int(step.output().split()[-1])):
        time.sleep(0.01)
    assert run.finish(run.start("next", 1, "true"))
    summary = (tmp_path / "quick.md").read_text()
    assert "| hangs | STOPPED at its time limit" in summary
    assert "1 passed, 0 failed" in summary
    assert "| next | passed" in summary


def test_a_later_run_goes_on_where_the_last_has_stopped(tmp_path):
    def run_stages(seconds, failing):
        run, ran = quick.Run(tmp_path, seconds), []

        def action(name):
            ran.append(name)
            run.sections.append(f"table {name}")
            run.record(name, name != failing, "")

        for name in "abc":
            run.stage(name, lambda name=name: action(name))
        return "".join(ran)

    assert [run_stages(0, ""), run_stages(600, "b"), run_stages(600, "")] == ["", "abc", "b"]
    summary = (tmp_path / "quick.md").read_text()
    assert [summary.count(f"table {name}") for name in "abc"] == [1, 1, 1]


def test_what_shows_that_tersum_is_right_comes_before_the_times(tmp_path, monkeypatch):
    run, stages = quick.Run(tmp_path, 600), []
    monkeypatch.setattr(run, "stage", lambda name, _: stages.append(name))
    monkeypatch.setattr(run, "start", lambda *_: quick.Step(tmp_path / "log", run.end, ["true"]))
    options = argparse.Namespace(device="cuda", no_build=True, only=quick.PARTS)
    quick.run_all(run, tmp_path, options)
    assert stages[:4] == ["main", "bits", "card", "every_compressor.py"]


def test_each_case_of_the_card_is_saved_at_once_and_does_not_run_again(tmp_path, monkeypatch):
    """The stand-in for tests/card/run.py ends only when its first case has been saved."""
    script = f"""echo "$@"; printf 'one: passed (1 s)\\n  lean: 0.1\\ntwo: FAILED (2 s)\\n'
        until grep -qs 'card one' {tmp_path}/progress.json; do sleep 0.01; done; exit 1"""
    monkeypatch.setattr(quick, "PYTHON", ("sh", "-c", script))
    quick.run_card_cases(quick.Run(tmp_path, 600), "cuda")
    summary = (tmp_path / "quick.md").read_text()
    assert "| card one | passed (1 s); lean: 0.1 |\n| card two | FAILED (2 s) |" in summary
    quick.run_card_cases(quick.Run(tmp_path, 600), "cuda")
    words = (tmp_path / "card.log").read_text().split()
    assert [word for word in words if "without" in word] == ["--without=one"]


def test_the_profile_is_of_the_way_that_is_furthest_from_its_floor():
    sections = [
        "## Rate none, NCCL\n\n| fsdp/alone | 400 | 1 |\n| fsdp/4/alone | 1600 | 1 |",
        "## Rate 10gbit, TERSUM_AUTO=preset:lean\n\n| fsdp | 500 | 1 |\n| fsdp/4 | 1800 | 1 |",
        "## Rate 10gbit, TERSUM_AUTO=preset:lean\n\n| zero2 | 700 | 1 |",
        "## Rate 10gbit, NCCL\n\n| fsdp | 3000 | 1 |",
    ]
    assert quick.slowest_way(sections) == "zero2"
    assert quick.slowest_way([]) == "fsdp"


def test_the_first_pages_chart_shows_the_manuals_table():
    chart = load("bench/torch/card_chart.py")
    for bars in chart.recorded().values():
        assert "replicas on NCCL" in {bar.label for bar in bars}
        assert chart.TERSUM in {bar.column for bar in bars}
    assert chart.CHART.read_text() == chart.drawn(chart.recorded())


def test_a_quick_run_without_a_gpu_fails_at_once(tmp_path):
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho no driver\nexit 9\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = [ROOT / "scripts/gpu.sh", "--quick", tmp_path]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert result.stdout.endswith("0 passed, 1 failed\n")
    assert "| gpus | FAILED with status 9" in (tmp_path / "quick.md").read_text()
