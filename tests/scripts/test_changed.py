"""A change chooses its tests, and a mark says when a test runs."""

import json
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from places import ROOT

pytestmark = pytest.mark.long

changed = runpy.run_path(str(ROOT / "scripts/common/changed.py"))
BUILD = Path(os.environ.get("BUILD_UNDER_TEST", ROOT / "build/dev"))


def suites_for(monkeypatch, *files):
    """Returns the names of the tests that CTest would run after a change to these files."""
    monkeypatch.setenv("CHOSEN_TESTS", json.dumps(changed["plan"](list(files))))
    command = ["ctest", "--test-dir", BUILD, "-N", "-I", changed["numbers"](BUILD.resolve())]
    lines = subprocess.check_output(command, text=True).splitlines()
    return {line.split()[-1] for line in lines if line.lstrip().startswith("Test ") and "#" in line}


def test_a_layer_gets_its_own_tests_and_the_everyday_ones_above_it():
    chosen = changed["plan"](["integrations/tersum/torch/_weights/delta.py"])
    assert chosen["parts"] == ["Weights of sharded models"]
    assert chosen["whole"] == ["frameworks/weights", "torch/weights"]
    assert {"torch/gradients", "torch/auto", "frameworks"} < set(chosen["quick"])
    assert not {"horovod", "torch/groups", "compressors"} & set(chosen["quick"])


@pytest.mark.parametrize(
    ("file", "whole", "presets"),
    [
        ("compressors/README.md", ["architecture", "manual"], ["dev"]),
        ("tests/frameworks/zero/test_zero3.py", ["frameworks/zero"], ["dev"]),
        ("tests/src/exchange/dense_test.cpp", ["src"], ["dev"]),
        ("tests/src/device/calls_test.cpp", ["src/device"], ["simgpu"]),
        ("src/device/new.cpp", ["compressors", "cuda", "src/device"], ["dev", "simgpu"]),
        ("a new file", ["architecture", "install"], ["dev"]),
    ],
)
def test_each_file_has_a_part(file, whole, presets):
    chosen = changed["plan"]([file])
    assert (chosen["whole"], chosen["presets"]) == (whole, presets)


@pytest.mark.parametrize(
    ("file", "user"),
    [
        ("tests/frameworks/requirements.txt", "frameworks/zero"),
        ("tests/harness/programs/fine_tuning.py", "simgpu"),
        ("tests/harness/unchanged.py", "torch/auto"),
        ("tests/conformance/draw.hpp", "src"),
    ],
)
def test_a_helper_gets_the_tests_that_use_it(file, user):
    assert user in changed["plan"]([file])["whole"]


@pytest.mark.parametrize("words", [("--ci", "--changed"), ("--changed", "--build")])
def test_another_choice_beside_it_is_refused(words):
    done = subprocess.run([ROOT / "scripts/test.sh", *words], capture_output=True, text=True)
    assert done.returncode == 2 and "chooses the tests" in done.stderr


@pytest.mark.ci
def test_the_tables_name_only_what_exists():
    for part in changed["read_parts"]():
        assert all((ROOT / "tests" / folder).is_dir() for folder in part.whole + part.quick)
        assert any(any(ROOT.glob(path)) for path in part.paths)


def test_ctest_runs_the_suites_of_the_plan(monkeypatch):
    found = suites_for(monkeypatch, "compressors/methods/topk.cpp")
    assert {"compressors_conformance_test.1", "src_exchange_test.1", "python.everyday"} < found
    assert not {"src_exchange_test.long.1", "transport_test.1", "frameworks"} & found
    found = suites_for(monkeypatch, "tests/frameworks/zero/test_zero3.py")
    assert "frameworks" in found and not {"frameworks.zero.long", "python.everyday"} & found


def test_an_unknown_commit_is_refused():
    command = ROOT / "scripts/test.sh", "--changed", "no-such-commit"
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 2 and "'no-such-commit'" in done.stderr


def collect(folder, mark, *options, of_file="[]"):
    """Lets pytest collect a test with the parameters a, b and c."""
    (folder / "test_new.py").write_text(
        f"import pytest\npytestmark = {of_file}\n@pytest.mark.{mark}\n"
        "@pytest.mark.parametrize('letter', 'abc')\ndef test_it(letter): ...\n"
    )
    options = "-c", ROOT / "pyproject.toml", "-p", "marks", "--collect-only", "-q", *options
    command = sys.executable, "-B", "-m", "pytest", *options, f"--rootdir={folder}"
    return subprocess.run([*command, folder / "test_new.py"], capture_output=True, text=True)


def letters(done):
    return "".join(line[-2] for line in done.stdout.splitlines() if "::" in line)


@pytest.mark.parametrize(
    ("of_file", "mark", "tiers"),
    [
        ("[]", "long(only=['a'])", ["", "bc", "a"]),
        ("[]", "long(but=['a', 'c*'])", ["", "ac", "b"]),
        ("[]", "long(variants=True)", ["", "a", "bc"]),
        ("[]", "long(on='gpus')", ["", "abc", ""]),
        ("pytest.mark.long(variants=True)", "everyday(only=['b'])", ["b", "", "ac"]),
        ("pytest.mark.long(variants=True)", "long(only=['a'])", ["", "bc", "a"]),
        ("pytest.mark.long", "ci(only=['c'])", ["", "c", "ab"]),
    ],
)
def test_each_case_has_exactly_one_tier(tmp_path, of_file, mark, tiers):
    for tier, expected in zip(["everyday", "ci", "long"], tiers):
        assert letters(collect(tmp_path, mark, f"--tier={tier}", of_file=of_file)) == expected


@pytest.mark.parametrize(
    ("of_file", "tier", "expected"),
    [("[]", "ci", "b"), ("[]", "long", ""), ("pytest.mark.long(on='gpus')", "long", "ac")],
)
def test_only_a_mark_for_gpus_runs_a_test_there(tmp_path, of_file, tier, expected):
    options = f"--tier={tier}", "--device=simgpu"
    done = collect(tmp_path, "ci(on='gpus', only=['b'])", *options, of_file=of_file)
    assert letters(done) == expected


@pytest.mark.parametrize(
    ("mark", "words"),
    [
        ("long(but=['d'])", "names 'd', which test_it lacks"),
        ("long(on='gpu')", "invalid arguments"),
        ("everyday(on='gpus')", "invalid arguments"),
        ("nightly", "nightly"),
    ],
)
def test_a_wrong_mark_is_an_error(tmp_path, mark, words):
    done = collect(tmp_path, mark)
    assert done.returncode == 2 and words in done.stdout
