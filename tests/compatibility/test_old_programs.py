"""Programs that were written against 0343c3a keep working, and the names of releases stay."""

import sys

import interface
import pytest
from compatibility_support import BUILD, HERE, run

OFFERED = interface.recorded()


@pytest.mark.parametrize(
    "command",
    [
        [BUILD / "tests/compatibility/compatibility_program"],
        [sys.executable, HERE / "programs/program.py"],
    ],
    ids=["c++", "python"],
)
def test_an_old_program_gives_its_results(command):
    assert run(*command, ranks=2).stdout.count("all is well") == 2


@pytest.mark.parametrize("commit", OFFERED)
def test_python_keeps_its_functions_classes_and_arguments(commit):
    assert "tersum.torch.compress" in OFFERED[commit]
    assert interface.broken_names(OFFERED[commit]) == {}


def test_flags_variables_and_compressors_stay():
    now = interface.other_names([BUILD / "src/tools", BUILD / "bench/perf"])
    for offered in OFFERED.values():
        for owner, names in offered.items():
            if not owner.startswith("tersum."):
                assert names and set(names) <= set(now[owner]), owner


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (["model", "rules=", "more=", "*", "clip=", "other="], True),
        (["model=", "rules=", "clip="], True),
        (["model", "more=", "rules=", "*", "clip="], False),
        (["model", "rules", "*", "clip="], False),
        (["model", "rules=", "*", "clip=", "needed"], False),
        (["model", "*", "rules=", "clip="], False),
        (["model", "rules="], False),
    ],
)
def test_a_signature_that_breaks_a_call_is_noticed(now, expected):
    assert interface.accepts(now, ["model", "rules=", "*", "clip="]) == expected
