"""Which failures get a second run in CI, with real output of pytest and the real ctest."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path += [str(ROOT / ".ci"), str(ROOT / "scripts/common")]

from count_tests import count  # noqa: E402
from failures import judge  # noqa: E402

pytestmark = pytest.mark.long

TIMEOUT = "tersum.torch._errors.BackendError: Timed out: all_reduce waits for rank 1"
LOST = "tersum._library.PeerLost: rank 1 died (connection closed)"
GLOO = "RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer [127.0.0.1]:80"
IN_USE = "torch.distributed.DistNetworkError: The server socket has failed, name: EADDRINUSE"
ASAN = "==7==ERROR: AddressSanitizer: heap-use-after-free"


def traceback(exception):
    return f'Traceback (most recent call last):\n  File "a.py", line 1\n    wrong()\n{exception}\n'


def ranks(*exceptions):
    """A statement that fails as run_ranks() does."""
    texts = [f"rank {rank}: {traceback(one)}" for rank, one in enumerate(exceptions)]
    return f"raise AssertionError({chr(10).join(texts)!r})"


def program(output):
    """A statement that fails as a test does whose program has failed."""
    return f"raise AssertionError({f'{(sys.executable, 1)}:{chr(10)}{output}'!r})"


MAY_RUN_AGAIN = [
    "raise TimeoutError",
    "raise OSError(98, 'Address already in use')",
    "import subprocess; raise subprocess.TimeoutExpired('torchrun', 600)",
    "raise AssertionError('ranks [0, 1] have not ended')",
    ranks(TIMEOUT, LOST),
    ranks(LOST, GLOO),
    ranks(IN_USE),
    program(traceback(TIMEOUT) + traceback("torch.distributed.ChildFailedError: ")),
]
ARE_FINAL = [
    "assert 0.5 == 0.25",
    "assert 'Timeout' == 'PeerLost'",
    "assert False, 'Timeout: timed out'",
    "raise ValueError('the timeout is negative')",
    "raise RuntimeError('replicas differ, and so the call timed out')",
    "try: raise TimeoutError\n    finally: assert 1 == 2",
    "try: assert 1 == 2\n    finally: raise TimeoutError",
    f"print({ASAN!r}); raise TimeoutError",
    "print('simgpu: two streams race for one buffer'); raise TimeoutError",
    "print('Fatal Python error: Aborted'); raise TimeoutError",
    f"print({traceback('AssertionError')!r}); raise TimeoutError",
    ranks(LOST, "AssertionError: Tensor-likes are not close!"),
    ranks(TIMEOUT, "AssertionError"),
    ranks(TIMEOUT, "StopIteration"),
    f"raise AssertionError({'rank 0: ' + traceback(LOST) + 'rank 1: ended with status -11'!r})",
    program(traceback(LOST)),  # the other rank may have found a wrong number, and said nothing
    program("the sum is wrong\n" + traceback(TIMEOUT)),
    program(""),
]
PYTEST = [sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
PLAIN = {"PYTHONPATH": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}


def run(*command, folder, **variables):
    options = {"cwd": folder, "env": {**os.environ, **PLAIN, **variables}, "text": True}
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options)
    return done.returncode, done.stdout


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    """What pytest prints for a file with each statement as its only test, from one process."""
    folder, statements = tmp_path_factory.mktemp("cases"), MAY_RUN_AGAIN + ARE_FINAL
    for number, statement in enumerate(statements):
        (folder / f"test_{number}.py").write_text(f"def test_it():\n    {statement}\n")
    each = f"for n in range({len(statements)}): pytest.main([*sys.argv[1:], f'test_{{n}}.py'])"
    code = f"import pytest, sys\n{each}; print('the end')"
    output = run(sys.executable, "-Bc", code, *PYTEST[4:], folder=folder, CI="true")[1]
    return dict(zip(statements, output.split("the end\n")))


@pytest.mark.parametrize("number", range(len(MAY_RUN_AGAIN)))
def test_load_explains_a_failure_of_pytest(outputs, number):
    output = outputs[MAY_RUN_AGAIN[number]]
    assert judge(output) is not None, output
    assert judge(output).cases == (f"test_{number}.py::test_it",)


@pytest.mark.parametrize("number", range(len(ARE_FINAL)))
def test_a_failure_of_pytest_is_final(outputs, number):
    output = outputs[ARE_FINAL[number]]
    assert "1 failed" in output and judge(output) is None, output


LATE = "a.cpp:1: Failure\nValue of: succeeds(work)\n  Actual: false (Timeout: rank 1 is late)\n"
THROWN = 'unknown file: Failure\nC++ exception with description "PeerLost: rank 1 died" thrown.\n'
UNEQUAL = "a.cpp:2: Failure\nExpected equality of these values:\n  sum\n    Which is: 1\n  2\n"


def gtest(text, has_ended=True):
    begun = f"[ RUN      ] A.Good\n[       OK ] A.Good (0 ms)\n[ RUN      ] A.B/0\n{text}"
    return begun + has_ended * "[  FAILED  ] A.B/0, where GetParam() = 1\n[  PASSED  ] 1 test.\n"


@pytest.mark.parametrize(
    ("output", "has_timed_out", "runs_again"),
    [
        (gtest(LATE), False, True),
        (gtest(THROWN), False, True),
        (gtest(UNEQUAL), False, False),
        (gtest(LATE + UNEQUAL), False, False),
        (gtest(LATE.replace("Timeout", "Mismatch")), False, False),
        (gtest(LATE, has_ended=False), False, False),
        (gtest(LATE) + "==7==ERROR: LeakSanitizer: detected memory leaks\n", False, False),
        (gtest("a.cpp:3:5: runtime error: signed integer overflow\n" + LATE), False, False),
        (gtest("", has_ended=False), True, True),
        (gtest(UNEQUAL, has_ended=False), True, False),
        ("WARNING: ThreadSanitizer: data race\n", True, False),
        ("......s.. [ 50%]\n...", True, True),
        ("...F..s.. [ 50%]\n...", True, False),
        ("test_sum (a.Sums) ... FAIL\n", True, False),
        ("[This part of the test output was removed since it exceeds...]\n...", True, False),
        (traceback(IN_USE), False, True),
        (traceback(LOST), False, False),
        (traceback(IN_USE) + traceback("AssertionError: 1 != 2"), False, False),
        ("", False, False),
    ],
)
def test_other_failures(output, has_timed_out, runs_again):
    assert (judge(output, has_timed_out) is not None) == runs_again


SUITE = """
import pathlib, pytest
@pytest.mark.parametrize("name", ["good", "late - once"])
def test_it(name):
    with open("runs", "a") as file:
        print(name, file=file)
    if pathlib.Path("runs").read_text().count(name) == 1 and name != "good":
        raise TimeoutError
"""
# Each of these fails in its first run, and "hopeless" also in its second.
PROGRAMS = {
    "gtest": f"""
        [ "$1 $GTEST_TOTAL_SHARDS" = "--gtest_filter=A.B/0 1" ] && echo '[  PASSED  ] 1 test.' ||
          {{ printf '{gtest(LATE)}'; exit 1; }}""",
    "slow(1)": "[ -e again ] || exec sleep 600",
    "wrong": f"echo wrong >> runs; [ -e again ] || {{ printf '{gtest(UNEQUAL)}'; exit 1; }}",
    "hopeless": f"echo hopeless >> runs; printf '{gtest(LATE)}'; exit 1",
}


def rerun(folder, *arguments):
    """Returns the exit status, the unsteady tests, and the runs of the fake tests."""
    unsteady = folder / "unsteady"
    command = sys.executable, "-B", ROOT / ".ci/rerun.py", *arguments
    status, output = run(*command, folder=folder, UNSTEADY_TESTS=str(unsteady))
    print(output)
    return status, *(sorted(one.read_text().splitlines()) for one in (unsteady, folder / "runs"))


def test_ctest_runs_only_the_cases_again_that_load_may_have_failed(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    tests = [f"add_test(suite {' '.join(PYTEST)} . -k test_it)"]
    for number, (name, text) in enumerate(PROGRAMS.items()):
        (tmp_path / f"{number}.sh").write_text(text)
        tests.append(f'add_test("{name}" /bin/bash {number}.sh)')
    tests.append("set_tests_properties(gtest PROPERTIES ENVIRONMENT GTEST_TOTAL_SHARDS=4)")
    limit = 'set_tests_properties("slow(1)" PROPERTIES TIMEOUT 1)'
    (tmp_path / "CTestTestfile.cmake").write_text("\n".join([*tests, limit]))
    ctest, report = ("ctest", "--test-dir", tmp_path), tmp_path / "report.xml"
    (tmp_path / "log").write_text(run(*ctest, "-j5", "--output-junit", report, folder=tmp_path)[1])
    assert count(report, 8) == (4, 5, 0)

    (tmp_path / "again").touch()
    (tmp_path / "CTestTestfile.cmake").write_text("\n".join(tests))
    status, unsteady, runs = rerun(tmp_path, "ctest", "log", report, *ctest)
    assert (status, count(report, 8)) == (1, (7, 2, 0))
    assert [line.partition(": ")[2] for line in unsteady] == [
        "gtest, A.B/0 (Timeout: rank 1 is late)",
        "slow(1) (it ran past its time limit)",
        "suite, test_suite.py::test_it[late - once] (TimeoutError)",
    ]
    assert runs == ["good", "hopeless", "hopeless", "late - once", "late - once", "wrong"]


def test_the_log_of_pytest_counts_an_unsteady_case_as_passed(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    command, log = [*PYTEST, "-rpfE", "--durations=3", "test_suite.py"], tmp_path / "docs.log"
    log.write_text(run(*command, folder=tmp_path)[1])
    status, unsteady, runs = rerun(tmp_path, "pytest", log, *command)
    assert (status, runs) == (0, ["good", "late - once", "late - once"])
    assert unsteady == ["docs, test_suite.py::test_it[late - once] (TimeoutError)"]
    results = [line.split()[0] for line in log.read_text().splitlines() if "::" in line]
    assert results.count("PASSED") == 2 and "FAILED" not in results
