"""Tests of scripts/*.py: what ends a build or a demonstration well or badly.

usage: scripts_test.py ROOT [unittest arguments]
"""

import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
import unittest
import xml.etree.ElementTree as xml
from pathlib import Path

ROOT = Path(sys.argv.pop(1)).resolve()
sys.path[:0] = [str(ROOT / "scripts"), str(ROOT / "scripts/common")]

import compare_benchmarks  # noqa: E402
import compare_runs  # noqa: E402
import count_tests  # noqa: E402

PASSED = '<testcase name="a" status="run"/>'
FAILED = '<testcase name="b" status="fail"><failure message=""/></testcase>'
SKIPPED = '<testcase name="c" status="notrun"><skipped message="SKIP_REGULAR_EXPRESSION_MATCHED"/></testcase>'
MISSING = '<testcase name="d" status="notrun"><skipped message="Unable to find executable"/></testcase>'
DISABLED = '<testcase name="e" status="disabled"/>'


class Counting(unittest.TestCase):
    """Counts are those of the report, and trouble is never counted as success."""

    def count(self, *cases, status=0):
        with tempfile.NamedTemporaryFile("w", suffix=".xml") as file:
            file.write(f"<testsuite>{''.join(cases)}</testsuite>")
            file.flush()
            return count_tests.count(file.name, status)

    def test_each_outcome_is_counted_as_what_it_is(self):
        self.assertEqual(self.count(PASSED, PASSED, FAILED, SKIPPED, DISABLED, status=8), (2, 1, 2))

    def test_programs_count_as_many_tests_as_they_have_run(self):
        program = '<testcase name="e" status="run"><system-out>[  PASSED  ] 40 tests.\n[  SKIPPED ] 2 tests, listed below:\n</system-out></testcase>'
        self.assertEqual(self.count(PASSED, program), (41, 0, 2))

    def test_pytest_counts_as_many_tests_as_it_has_run(self):
        run = '<testcase name="e" status="run"><system-out>..s\n12 passed, 3 skipped in 1.50s\n</system-out></testcase>'
        self.assertEqual(self.count(run), (12, 0, 3))

    def test_each_runners_summary_is_read_also_after_a_failure(self):
        for status, output, counts in [
            ("run", "Ran 30 tests in 1.5s\n\nOK (skipped=2)\n", (28, 0, 2)),
            ("fail", "Ran 30 tests in 1.5s\n\nFAILED (failures=1, errors=2)\n", (27, 3, 0)),
            ("fail", "2 failed, 900 passed, 4 deselected, 1 error in 9.00s\n", (900, 3, 0)),
            ("fail", "[  PASSED  ] 38 tests.\n[  FAILED  ] 2 tests, listed below:\n", (38, 2, 0)),
            ("fail", "[  PASSED  ] 40 tests.\nLeakSanitizer: detected memory leaks\n", (40, 1, 0)),
            ("run", "5 skipped, 2 deselected in 0.10s\n", (0, 0, 5)),
        ]:
            case = f'<testcase name="e" status="{status}"><system-out>{output}</system-out></testcase>'
            self.assertEqual(self.count(PASSED, case), (counts[0] + 1, *counts[1:]), output)

    def test_a_test_that_cannot_be_started_has_failed(self):
        self.assertEqual(self.count(PASSED, MISSING, status=8), (1, 1, 0))

    def test_a_bad_exit_status_is_a_failure_even_without_a_failed_test(self):
        self.assertEqual(self.count(PASSED, status=8), (1, 1, 0))

    def test_no_tests_and_no_report_are_failures(self):
        self.assertEqual(self.count(), (0, 1, 0))
        self.assertEqual(count_tests.count("/nonexistent/report.xml", 0), (0, 1, 0))


class Comparing(unittest.TestCase):
    """A demonstration fails for each thing that it promises."""

    def setUp(self):
        self.dense = {"compressor": "none", "ranks": 4, "test_accuracy": 98.0, "sent_bytes_per_step": 1000.0,
                      "dense_bytes_per_step": 1000.0, "exposed_ms_per_step": 1.0, "compute_ms_per_step": 9.0,
                      "replicas_identical": True, "progress": [[5.0, 90.0], [10.0, 98.0]]}
        self.sparse = dict(self.dense, compressor="topk", test_accuracy=97.8, sent_bytes_per_step=30.0,
                           progress=[[1.0, 90.0], [2.0, 97.8]])

    def faults(self):
        return list(compare_runs.faults(self.dense, [self.sparse]))

    def test_good_runs_have_no_faults(self):
        self.assertEqual(self.faults(), [])

    @unittest.skipUnless(importlib.util.find_spec("matplotlib"), "needs matplotlib")
    def test_table_and_picture_show_both_runs(self):
        picture = "".join(xml.fromstring(compare_runs.picture("1mbit", [self.dense, self.sparse])).itertext())
        for text in (compare_runs.table([self.dense, self.sparse]), picture):
            for name, accuracy in (("none", "98.0"), ("topk", "97.8")):
                self.assertIn(name, text)
                self.assertIn(accuracy, text)

    def test_the_table_says_how_much_faster_a_run_is(self):
        self.assertIn("5.0 times as fast", compare_runs.table([self.dense, self.sparse]))

    def test_low_accuracy_of_either_run_is_a_fault(self):
        self.dense["test_accuracy"] = self.sparse["test_accuracy"] = compare_runs.LEAST_ACCURACY - 0.1
        self.assertEqual(len(self.faults()), 2)

    def test_too_much_less_accuracy_is_a_fault(self):
        self.dense["test_accuracy"] = 98.5
        self.assertEqual(len(self.faults()), 1)

    def test_too_many_bytes_are_a_fault(self):
        self.sparse["sent_bytes_per_step"] = 610.0
        self.assertEqual(len(self.faults()), 1)

    def test_ranks_that_did_not_meet_are_a_fault(self):
        self.dense["sent_bytes_per_step"] = self.dense["dense_bytes_per_step"] = 0
        self.assertEqual(len(self.faults()), 1)
        self.assertIn("did not form one job", self.faults()[0])

    def test_different_replicas_are_a_fault(self):
        self.sparse["replicas_identical"] = False
        self.assertEqual(len(self.faults()), 1)


class Benchmarks(unittest.TestCase):
    """Slower is what is slower by more than the noise, on this machine or by copies on another."""

    @staticmethod
    def result(us, noise=0.02, machine="here", copies=1.0):
        return {"machine": machine, "rows": [{"name": "a/b/c", "us": us, "noise": noise, "copies": copies}]}

    def slower(self, old, new):
        return [name for name, *_ in compare_benchmarks.slower(compare_benchmarks.changes(old, new))]

    def test_only_what_is_beyond_noise_is_slower(self):
        self.assertEqual(self.slower(self.result(100), self.result(120)), ["a/b/c"])
        self.assertEqual(self.slower(self.result(100), self.result(105)), [])
        self.assertEqual(self.slower(self.result(100, noise=0.3), self.result(120)), [])
        self.assertEqual(self.slower(self.result(120), self.result(100)), [])

    def test_other_machines_are_compared_by_copies(self):
        there = self.result(300, machine="there", copies=1.0)
        self.assertEqual(self.slower(self.result(100), there), [])
        there["rows"][0]["copies"] = 1.5
        self.assertEqual(self.slower(self.result(100), there), ["a/b/c"])


class Shell(unittest.TestCase):
    """The shell scripts are well-formed and refuse what they do not know."""

    def test_scripts_parse(self):
        for script in [*ROOT.glob("scripts/*.sh"), ROOT / ".ci/run"]:
            with self.subTest(script=script.name):
                self.assertEqual(subprocess.run(["bash", "-n", script], check=False).returncode, 0)
                is_sourced = not script.read_text().startswith("#!")
                self.assertTrue(is_sourced or script.stat().st_mode & 0o100, "not executable")

    def test_an_unknown_preset_is_named(self):
        result = subprocess.run([ROOT / "scripts/test.sh", "relaese"], check=False, capture_output=True, text=True)
        self.assertEqual(result.returncode, 2)
        self.assertIn("unknown preset relaese", result.stderr)

    def test_benchmarks_are_not_run_for_a_comparison_that_cannot_be(self):
        for arguments, says in ((["--compare", "/nowhere"], "--compare needs"), (["--fast"], "unknown option --fast")):
            with self.subTest(arguments=arguments):
                result = subprocess.run([ROOT / "scripts/bench.sh", *arguments], check=False, capture_output=True, text=True)
                self.assertEqual(result.returncode, 2)
                self.assertIn(says, result.stderr)

    def gpu_script(self, *arguments, **environment):
        """scripts/gpu.sh on a machine without GPUs, with programs that are not there."""
        with tempfile.TemporaryDirectory() as folder:
            return subprocess.run([ROOT / "scripts/gpu.sh", *arguments, folder], check=False, capture_output=True,
                                  text=True, env={"PATH": os.environ["PATH"], "TERSUM_GPU_BUILD": folder, **environment})

    def test_gpu_script_refuses_what_it_does_not_know(self):
        for arguments in (["--only", "builds"], ["--only"], ["--nobuild"]):
            with self.subTest(arguments=arguments):
                result = self.gpu_script(*arguments)
                self.assertEqual(result.returncode, 2)
                self.assertIn("gpu.sh: ", result.stderr)

    def test_gpu_script_counts_programs_that_are_not_there_as_failures(self):
        result = self.gpu_script("--no-build", "--only", "tests")
        self.assertEqual(result.returncode, 1)
        self.assertIn("peer_tests: FAILED", result.stderr)
        failed = result.stderr.count(": FAILED")
        self.assertGreater(failed, len(list((ROOT / "tests/src/device").glob("*_test.cpp"))))
        self.assertRegex(result.stdout, rf"(?m)^0 passed, {failed} failed$")

    def test_gpu_script_does_not_pass_over_sanitizers_that_are_not_there(self):
        result = self.gpu_script("--no-build", "--only", "sanitizers")
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, "compute-sanitizer is neither|memcheck_peer_tests: FAILED")

    @unittest.skipUnless(os.geteuid() == 0 and shutil.which("ip") and shutil.which("tc"), "needs root and iproute2")
    def test_emulated_hosts_end_as_their_ranks_do(self):
        probe = f"tersum-probe-{os.getpid()}"
        if subprocess.run(["ip", "netns", "add", probe], check=False, capture_output=True).returncode != 0:
            self.skipTest("network namespaces are not allowed here")
        subprocess.run(["ip", "netns", "del", probe], check=True)
        ranks = 'echo "rank $RANK of $WORLD_SIZE on $TERSUM_HOST_ID"; exit $((RANK == 1 ? $0 : 0))'
        for code, flows in ((0, ["-f", "2gbit", "-s", "200mbit"]), (3, ["-n", "1"])):
            with self.subTest(code=code):
                result = subprocess.run([ROOT / "bench/netlab", *flows, "--", "bash", "-c", ranks, str(code)],
                                        check=False, capture_output=True, text=True)
                self.assertEqual(result.returncode, code, result.stderr)
                self.assertIn("rank 0 of 2 on emulated-0", result.stdout)
                self.assertRegex(result.stdout, r"(?m)^# host 1 sent \d+ bytes$")


if __name__ == "__main__":
    unittest.main()
