"""Counts the tests in a JUnit report of ctest.

usage: count_tests.py REPORT CTEST_EXIT_STATUS

Prints "passed failed skipped". A test that could not be started has failed, and so has a run that
left no report or that ctest calls bad without naming a test. A GoogleTest program and a run of
pytest or unittest count as many tests as they ran, also if some of them have failed.
"""

import re
import sys
import xml.etree.ElementTree as xml


def tests_in(case):
    """Returns (passed, failed, skipped) by a program's own summary, or None if it has printed none."""
    output = case.findtext("system-out") or ""
    found = [re.findall(rf"^\[  {word} \] (\d+) tests?", output, re.M) for word in ("PASSED ", "FAILED ", "SKIPPED")]
    if found[0]:
        return tuple(int(numbers[-1]) if numbers else 0 for numbers in found)
    if summaries := re.findall(r"^\d+ (?:passed|failed|skipped)\b.* in [\d.]+s", output, re.M):
        words = "passed", "(?:failed|error)", "skipped"
        return tuple(sum(map(int, re.findall(rf"(\d+) {word}", summaries[-1]))) for word in words)
    if summaries := re.findall(r"^Ran (\d+) tests? in [\d.]+s\s+(?:OK|FAILED)(.*)", output, re.M):
        ran, rest = summaries[-1]
        words = "(?<!expected )(?:failures|errors)", "skipped"
        failed, skipped = (sum(map(int, re.findall(rf"{word}=(\d+)", rest))) for word in words)
        return max(0, int(ran) - failed - skipped), failed, skipped
    return None


def count(report, status):
    """(passed, failed, skipped)"""
    try:
        cases = xml.parse(report).getroot().iter("testcase")
    except (OSError, xml.ParseError):
        return 0, 1, 0
    passed = failed = skipped = 0
    for case in cases:
        note = case.find("skipped")
        reason = "" if note is None else note.get("message", "")
        if case.get("status") == "run":
            ran, _, left_out = tests_in(case) or (1, 0, 0)
            passed += ran
            skipped += left_out
        elif case.get("status") == "disabled" or reason.startswith("SKIP_"):
            skipped += 1
        else:
            ran, wrong, left_out = tests_in(case) or (0, 0, 0)
            passed += ran
            failed += max(1, wrong)
            skipped += left_out
    if failed == 0 and (status != 0 or passed == 0):
        failed = 1
    return passed, failed, skipped


if __name__ == "__main__":
    print(*count(sys.argv[1], int(sys.argv[2])))
