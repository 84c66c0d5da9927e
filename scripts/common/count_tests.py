"""Counts the tests in a JUnit report of ctest.

usage: count_tests.py REPORT CTEST_EXIT_STATUS

Prints "passed failed skipped". A test that could not be started has failed, and so has a run that
left no report or that ctest calls bad without naming a test. A GoogleTest program or a run of pytest
counts as many tests as it ran.
"""

import re
import sys
import xml.etree.ElementTree as xml


def tests_in(case):
    """(passed, skipped) of a program that has passed."""
    output = case.findtext("system-out") or ""
    passed, skipped = (re.findall(rf"^\[  {word} \] (\d+) tests?", output, re.M) for word in ("PASSED ", "SKIPPED"))
    if not passed:
        summary = "".join(re.findall(r"^\d+ passed.* in [\d.]+s", output, re.M)[-1:])
        passed, skipped = (re.findall(rf"(\d+) {word}", summary) for word in ("passed", "skipped"))
    return (int(passed[-1]), int(skipped[-1]) if skipped else 0) if passed else (1, 0)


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
            ran, left_out = tests_in(case)
            passed += ran
            skipped += left_out
        elif case.get("status") == "disabled" or reason.startswith("SKIP_"):
            skipped += 1
        else:
            failed += 1
    if failed == 0 and (status != 0 or passed == 0):
        failed = 1
    return passed, failed, skipped


if __name__ == "__main__":
    print(*count(sys.argv[1], int(sys.argv[2])))
