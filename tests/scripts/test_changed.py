"""A change chooses its tests, and a mark says when a test runs."""

import json
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from places import ROOT

changed = runpy.run_path(str(ROOT / "scripts/common/changed.py"))
BUILD = Path(os.environ.get("BUILD_UNDER_TEST", ROOT / "build/release"))


def suites_for(monkeypatch, *files):
    """Returns the names of the tests that CTest would run after a change to these files."""
    monkeypatch.setenv("CHOSEN_TESTS", json.dumps(changed["plan"](list(files))))
    command = ["ctest", "--test-dir", BUILD, "-N", "-I", changed["numbers"](BUILD.resolve())]
    lines = subprocess.check_output(command, text=True).splitlines()
    return {line.split()[-1] for line in lines if line.lstrip().startswith("Test ") and "#" in line}


def test_a_layer_gets_its_own_tests_and_the_quick_ones_above_it():
    chosen = changed["plan"](["integrations/tersum/torch/_weights/delta.py"])
    assert chosen["parts"] == ["Weights of sharded models"]
    assert chosen["whole"] == ["frameworks/weights", "torch/weights"]
    assert {"torch/gradients", "torch/auto", "frameworks"} < set(chosen["quick"])
    assert not {"horovod", "torch/groups", "compressors"} & set(chosen["quick"])


@pytest.mark.parametrize(
    ("file", "whole", "presets"),
    [
        ("compressors/README.md", ["architecture", "manual"], ["release"]),
        ("tests/frameworks/zero/test_zero3.py", ["frameworks/zero"], ["release"]),
        ("tests/src/exchange/dense_test.cpp", ["src"], ["release"]),
        ("tests/src/device/calls_test.cpp", ["src/device"], ["simgpu"]),
        ("src/device/new.cpp", ["compressors", "cuda", "src/device"], ["release", "simgpu"]),
        ("a new file", ["architecture", "install"], ["release"]),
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


@pytest.mark.parametrize("words", [("--full", "--changed"), ("--changed", "--build")])
def test_another_choice_beside_it_is_refused(words):
    done = subprocess.run([ROOT / "scripts/test.sh", *words], capture_output=True, text=True)
    assert done.returncode == 2 and "chooses the tests" in done.stderr


def test_the_tables_name_only_what_exists():
    for part in changed["read_parts"]():
        assert all((ROOT / "tests" / folder).is_dir() for folder in part.whole + part.quick)
        assert any(any(ROOT.glob(path)) for path in part.paths)


def test_ctest_runs_the_suites_of_the_plan(monkeypatch):
    found = suites_for(monkeypatch, "compressors/methods/topk.cpp")
    assert {"compressors_conformance_test.rest.1", "src_exchange_test.1", "frameworks"} < found
    assert not {"src_exchange_test.rest.1", "transport_test.1", "torch.gradients"} & found
    found = suites_for(monkeypatch, "integrations/tersum/torch/_trial/backend.py")
    assert {"torch.trial", "python.everyday"} < found and "torch.groups" not in found


def test_the_tests_of_scripts_run_after_a_change_to_them(monkeypatch):
    assert {"scripts", "scripts.self_test"} < suites_for(monkeypatch, "scripts/gpu.sh")
    assert "scripts" not in suites_for(monkeypatch, "scheduler/plan.cpp")


def test_only_a_changed_layer_gets_suites_of_soak_tests(monkeypatch):
    found = suites_for(monkeypatch, "integrations/tersum/_velocity.py")
    assert {"torch.gradients.soak", "torch.sync.soak"} < found and "frameworks.soak" not in found
    assert "torch.sync.soak" not in suites_for(monkeypatch, "tests/torch/sync/test_habits.py")


@pytest.mark.parametrize(
    ("mark", "is_plain"),
    [
        ("soak", True),
        ("soak(but=['a'])", False),
        ("soak(\n    only=['a']\n)", False),
        ("soak(long=True)", False),
    ],
)
def test_only_a_plain_mark_starts_a_suite_of_soak_tests(tmp_path, mark, is_plain):
    (tmp_path / "test_new.py").write_text(f"@pytest.mark.{mark}\ndef test_it(): ...\n")
    assert changed["has_plain_soak_tests"](tmp_path) == is_plain


def test_an_unknown_commit_is_refused():
    command = ROOT / "scripts/test.sh", "--changed", "no-such-commit"
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 2 and "'no-such-commit'" in done.stderr


def collected(folder, mark, expression):
    """Returns what pytest collects of a test with the parameters a, b and c."""
    (folder / "test_new.py").write_text(
        f"import pytest\n@pytest.mark.{mark}\n"
        "@pytest.mark.parametrize('letter', 'abc')\ndef test_it(letter): ...\n"
    )
    options = "-c", ROOT / "pyproject.toml", "-p", "marks", "--collect-only", "-q", "-m", expression
    command = sys.executable, "-B", "-m", "pytest", *options, f"--rootdir={folder}", folder
    return subprocess.run(command, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("mark", "in_ci"),
    [
        ("soak(only=['a'])", "bc"),
        ("soak(but=['a', 'c*'])", "ac"),
        ("one_case_in_ci", "a"),
        ("one_case_in_ci\n@pytest.mark.everyday(only=['b'])", "b"),
        ("one_case_in_ci\n@pytest.mark.soak(only=['a'])", "bc"),
    ],
)
def test_a_mark_chooses_among_parameters(tmp_path, mark, in_ci):
    lines = collected(tmp_path, mark, "not soak").stdout.splitlines()
    assert "".join(line[-2] for line in lines if "::" in line) == in_ci


@pytest.mark.parametrize(
    ("mark", "samples"),
    [
        ("soak", "a"),
        ("soak(long=True)", ""),
        ("soak(only=['b'])", ""),
        ("soak\n@pytest.mark.everyday", "abc"),
    ],
)
def test_a_change_gets_one_case_of_a_short_soak_test(tmp_path, monkeypatch, mark, samples):
    folders = [os.path.relpath(tmp_path.resolve(), ROOT.resolve() / "tests")]
    plan = {"whole": folders, "sampled": folders, "quick": []}
    monkeypatch.setenv("CHOSEN_TESTS", json.dumps(plan))
    lines = collected(tmp_path, mark, "soak").stdout.splitlines()
    assert "".join(line[-2] for line in lines if "::" in line) == samples


@pytest.mark.parametrize(
    ("mark", "words"), [("soak(but=['d'])", "names 'd', which test_it lacks"), ("saok", "saok")]
)
def test_a_wrong_mark_is_an_error(tmp_path, mark, words):
    done = collected(tmp_path, mark, "not soak")
    assert done.returncode == 2 and words in done.stdout
