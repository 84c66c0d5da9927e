"""scripts/test.sh, progress.sh and .ci/run, in a tree whose tools only note their calls."""

import itertools
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
COUNTS = 'echo "${0##*/}" >> calls; echo "1 passed, 0 failed"'
TOOLS = {
    "bin/cmake": """
        [ "$1" != --build ] || echo "$3 ${*:6}" >> builds
        [ "$3" != "${BROKEN:-}" ] || { echo "error: in $3"; exit 1; }
    """,
    "bin/ctest": """
        echo "$2 ${*:13}" >> calls
        [ "$3" != -R ] || exit 0  # a second run
        echo '<testsuite><testcase name="a.1" time="15" status="run"/></testsuite>' > "${12}"
        [ "$2" = "${TIMES_OUT:-}" ] || exit 0
        echo '1/1 Test #1: slow ....***Timeout  1.00 sec'
        echo '<testsuite><testcase name="slow" status="fail"/></testsuite>' > "${12}"
        exit 8
    """,
    "bin/python": "",
    "build/keras/bin/python": "echo build/keras",
    "build/keras/bin/pip": "",
    "bin/chrt": "",  # or the test would wait for idle cores
    "bin/renice": "",
    "scripts/setup.sh": 'echo "setup.sh $*" >> builds',
    "scripts/docs.sh": COUNTS,
    "scripts/lint.sh": COUNTS,
    "scripts/test_finetuning.sh": COUNTS,
    "scripts/test_gcc13.sh": COUNTS,
    "scripts/test_simgpu.sh": COUNTS,
    "scripts/test_soft_roce.sh": COUNTS,
    "scripts/test_without_cuda.sh": COUNTS,
    "scripts/torch_versions.sh": COUNTS,
    "tests/starters/run.sh": COUNTS,
    "scripts/test_package.sh": COUNTS,
    "scripts/test_releases.sh": COUNTS,
    "scripts/test_tensorflow.sh": COUNTS,
    "scripts/lint/check_syntax.py": COUNTS,
}
EVERYDAY, CI = "build/dev -L everyday", "build/dev -LE everyday|long"
LONG, SIMGPU = "build/dev -L long", "build/simgpu -L gpu -LE long"
NEEDS_DEBIAN = "test_soft_roce.sh"


@pytest.fixture
def run(tmp_path):
    """Returns exit status, last line, and what has been tested."""
    for folder in "bin", "build/keras/bin", "scripts/lint", "tests/starters":
        (tmp_path / folder).mkdir(parents=True)
    for folder in "scripts/common", ".ci":
        shutil.copytree(ROOT / folder, tmp_path / folder)
    shutil.copy(ROOT / "scripts/test.sh", tmp_path / "scripts")
    for name, text in TOOLS.items():
        (tmp_path / name).write_text(f"#!/usr/bin/env bash\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "calls").touch()
    own = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "TERSUM_TORCH_PYTHON": "bin/python"}
    own["UNSTEADY_TESTS"] = ""  # as outside CI

    def finished(script, *words, **variables):
        options = {"env": {**os.environ, **own, **variables}, "text": True, "timeout": 600}
        done = subprocess.run([tmp_path / script, *words], stdout=subprocess.PIPE, **options)
        (tmp_path / "output").write_text(done.stdout)
        calls = [line.strip() for line in (tmp_path / "calls").read_text().splitlines()]
        return done.returncode, done.stdout.strip().rpartition("\n")[2], calls

    return finished


@pytest.mark.parametrize(
    ("words", "calls"),
    [
        ([], [EVERYDAY]),
        (["--ci"], [CI]),
        (["--long"], [LONG]),
        (["release", "simgpu", "--all"], ["build/release", SIMGPU]),
    ],
)
def test_options_choose_the_tests(run, words, calls):
    assert run("scripts/test.sh", *words) == (0, f"{len(calls)} passed, 0 failed", calls)


@pytest.mark.parametrize(
    ("words", "work"),
    [
        ([], ["setup.sh", "dev --target everyday_tests"]),
        (["--ci"], ["setup.sh tests", "dev --target ci_tests"]),
        (["--build"], ["setup.sh tests", "dev --target ci_tests"]),
        (["simgpu"], ["setup.sh tests", "simgpu --target simgpu_ci_tests"]),
        (["--build", "--long", "simgpu"], ["setup.sh tests", "simgpu"]),
    ],
)
def test_a_tier_installs_and_builds_only_what_it_needs(run, tmp_path, words, work):
    assert run("scripts/test.sh", *words)[0] == 0
    assert [line.strip() for line in (tmp_path / "builds").read_text().splitlines()] == work


def test_a_preset_that_does_not_build_fails_and_the_others_are_tested(run):
    assert run("scripts/test.sh", "--build", "release", "tsan", BROKEN="tsan")[::2] == (1, [])
    found = run("scripts/test.sh", "tsan", "dev", BROKEN="tsan")
    assert found == (1, "1 passed, 1 failed", [EVERYDAY])


@pytest.mark.ci
def test_ci_runs_everything_once_and_counts_a_failure_in_the_background(run, tmp_path):
    (tmp_path / "scripts/lint.sh").write_text("#!/bin/sh\necho 'Traceback'; exit 1\n")
    status, counts, calls = run(".ci/run")
    assert (status, counts) == (1, f"{len(calls)} passed, 1 failed, 0 skipped")
    assert calls[0] == EVERYDAY and len(set(calls)) == len(calls)
    assert {CI, SIMGPU, "docs.sh", "check_syntax.py"} < set(calls)


def test_ci_names_what_has_failed_at_its_end(run, tmp_path):
    (tmp_path / ".ci/rerun.py").write_text("raise SystemExit(1)")
    assert run(".ci/run", "--long", "sanitizers", "package", TIMES_OUT="build/tsan")[0] == 1
    assert (tmp_path / "output").read_text().splitlines()[-3:-1] == [
        "== the part sanitizers has failed, see build/ci-sanitizers.log",
        "== failed: 1/1 Test #1: slow ....***Timeout  1.00 sec",
    ]


def test_ci_stores_the_time_of_each_part_and_suite(run, tmp_path):
    assert run(".ci/run")[0] == 0
    rows = (tmp_path / "build/times.md").read_text().splitlines()
    assert rows[-2:] == ["| dev | a | 30 |", "| | 1 quicker suites | 15 |"]
    assert {"everyday", "cpu", "simgpu", "lint,", "all"} < {
        row.split()[1] for row in rows if " " in row
    }


def test_the_long_tier_calls_every_script_that_runs_tests(run):
    assert run(".ci/run", "--short")[::2] == run(".ci/run", "sanitizers")[::2] == (2, [])
    calls = run(".ci/run", "--long")[2]
    presets = {"build/asan-ubsan", "build/tsan", "build/cuda"}
    scripts = {script.name for script in ROOT.glob("scripts/test_*.sh")}
    assert "build/release" in calls and presets | scripts < {call.split()[0] for call in calls}


@pytest.mark.parametrize(("workflow", "options"), [("test.yml", []), ("long.yml", ["--long"])])
def test_the_jobs_of_a_workflow_run_all_parts_of_its_tier(run, tmp_path, workflow, options):
    whole = sorted(call for call in run(".ci/run", *options)[2] if call != NEEDS_DEBIAN)
    (tmp_path / "calls").write_text("")
    text = (ROOT / ".github/workflows" / workflow).read_text()
    for job in re.search(r"parts: \[(.*)\]", text)[1].split(", "):
        status, _, calls = run(".ci/run", *options, *job.split())
        assert status == 0
    assert sorted(calls) == whole


def test_only_ci_gives_a_second_run_and_names_the_test_at_its_end(run, tmp_path):
    assert run("scripts/test.sh", "tsan", TIMES_OUT="build/tsan")[:2] == (1, "0 passed, 1 failed")
    found = run(".ci/run", "--long", "sanitizers", TIMES_OUT="build/tsan")
    assert found[:2] == (0, "2 passed, 0 failed, 0 skipped")
    assert (tmp_path / "output").read_text().splitlines()[-2] == (
        "== unsteady, passed only in a second run: tsan: slow (it ran past its time limit)"
    )


@pytest.mark.parametrize(
    ("suffix", "options", "chosen"),
    [("", "", "/usr/bin/python3"), ("", "--enable-optimizations", "python3"), ("0", "", "python3")],
    ids=["unoptimised", "optimised", "another release"],
)
def test_the_distributions_python_replaces_an_unoptimised_one(tmp_path, suffix, options, chosen):
    if subprocess.run(
        "dpkg -s python3-dev python3-venv", shell=True, capture_output=True
    ).returncode:
        pytest.skip("the distribution's Python is not complete")
    (tmp_path / "sysconfig.py").write_text(
        f"import sys\ndef get_config_var(_): return {options!r}\n"
        f"def get_python_version(): return '3.%d{suffix}' % sys.version_info.minor\n"
    )
    script = f'python3() {{ PYTHONPATH={tmp_path} /usr/bin/python3 -S "$@"; }}\n'
    script += f"mkdir elsewhere; cd elsewhere; . {ROOT}/scripts/common/prepare.sh; base_python"
    assert (
        subprocess.check_output(["bash", "-c", script], cwd=tmp_path, text=True).strip() == chosen
    )


def test_progress_names_what_is_running(tmp_path):
    ctest = """
        echo "tests/test_a.py::test_b" > "$PROGRESS_FOLDER/$$"
        printf '%s\n' '    Start  7: ended' '    Start 12: torch.sync' ' 1/20 Test  #7: ended ...'
        read -r; exit 3
    """
    command = ROOT / "scripts/common/progress.sh", tmp_path / "log", "bash", "-c", ctest
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as progress:
        line = next(line for line in progress.stdout if "1 of 20" in line)
        assert line.endswith(" s: 1 of 20; running torch.sync\n")
        assert next(progress.stdout).strip() == "tests/test_a.py::test_b"
        progress.communicate("\n")
    assert progress.returncode == 3


def test_progress_reads_a_line_that_arrives_in_two_parts(tmp_path):
    """The second part comes only after a report, so reading has timed out in between."""
    ctest = """
        printf '    Start  7: ended\\n    Start 12: torch.sync\\n 1/20 Test '
        read -r; printf ' #7: ended ...\\n'; read -r
    """
    command = ROOT / "scripts/common/progress.sh", tmp_path / "log", "bash", "-c", ctest
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as progress:
        next(line for line in progress.stdout if "torch.sync" in line)
        print(file=progress.stdin, flush=True)
        reports = itertools.islice(progress.stdout, 3)  # more than one only on a busy machine
        is_right = any(line.endswith(" s: 1 of 20; running torch.sync\n") for line in reports)
        progress.communicate("\n")
    assert is_right
