"""Runs failed tests once more, one at a time, if a busy machine can explain their failure.

usage: rerun.py ctest LOG REPORT COMMAND...    COMMAND is ctest with its --test-dir
       rerun.py pytest LOG COMMAND...          COMMAND is the one that has failed

A test that passes now is added to the file that $UNSTEADY_TESTS names, and counts as passed in
ctest's JUnit report or in pytest's log. The exit status is 0 if no failure is left. Only .ci/run
sets that variable: without it nothing runs again.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import xml.etree.ElementTree as xml
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from failures import SANITIZER, Rerun, judge

MOST_TESTS, MOST_CASES = 5, 50  # more failures than these are not a matter of chance
TIMEOUT = 1200.0  # seconds, for a test that has no limit of its own
TAKE_A_VALUE = ("-c", "-k", "-m", "-o", "-p", "--device")  # options of Python and pytest


def run(command: Sequence[str], timeout: float | None = None, **options: Any) -> str | None:
    """The command's output if it passes. Otherwise it shows the end of that, and returns None."""
    # timeout(1) also ends the processes that the test has started.
    limit = ["timeout", "--kill-after=10", str(timeout)] if timeout else []
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run([*limit, *command], stdin=subprocess.DEVNULL, **pipes, **options)
    output: str = done.stdout.decode(errors="replace")
    if done.returncode == 0 and not SANITIZER.search(output):
        return output
    print("== It has failed again:", *output.splitlines()[-60:], sep="\n", flush=True)
    return None


def cases_pass(rerun: Rerun, command: Sequence[str], properties: Mapping[str, Any]) -> bool:
    """Runs only the failed cases, with these properties of a test of ctest."""
    folder = Path(properties.get("WORKING_DIRECTORY", "."))
    variables = dict(one.split("=", 1) for one in properties.get("ENVIRONMENT", ()) if one)
    variables = {**os.environ, **variables, "GTEST_TOTAL_SHARDS": "1", "GTEST_SHARD_INDEX": "0"}
    if rerun.runner == "gtest":
        command = [*command, "--gtest_filter=" + ":".join(rerun.cases)]
    else:
        start = command.index("pytest") + 1
        pairs = zip(command[start - 1 :], command[start:])
        options = [b for a, b in pairs if a in TAKE_A_VALUE or not os.path.exists(folder / b)]
        command = [*command[:start], *options, *rerun.cases]
    output = run(command, properties.get("TIMEOUT") or TIMEOUT, cwd=folder, env=variables)
    counts = re.findall(r"^(?:\[  PASSED  \] (\d+) test|=* ?(\d+) passed)", output or "", re.M)
    return bool(counts) and int("".join(counts[-1])) == len(rerun.cases)  # none was skipped


def announce(name: str, rerun: Rerun | None) -> bool:
    """Says whether the test runs again, and returns the same."""
    if rerun is None or len(rerun.cases) > MOST_CASES:
        print(f"== {name} does not run again: load does not explain its failure", flush=True)
        return False
    print(f"== {name} runs once more, alone, after: {rerun.reason}", flush=True)
    return True


def note(name: str, rerun: Rerun) -> None:
    """Adds a line to the list of unsteady tests."""
    cases = [case for case in rerun.cases if case not in name]
    more = f" and {len(cases) - 3} more" if len(cases) > 3 else ""
    which = f", {', '.join(cases[:3])}{more}" if cases else ""
    with open(os.environ["UNSTEADY_TESTS"], "a", encoding="utf-8") as file:
        print(f"{name}{which} ({rerun.reason[:200]})", file=file)


def second_run(name: str, rerun: Rerun, ctest: Sequence[str]) -> str | None:
    """An output from which count_tests.py takes the test's counts; None if it fails again."""
    chosen = [*ctest, "-R", "^" + re.sub(r"[][\\^$.|?*+()]", r"\\\g<0>", name) + "$"]
    if rerun.cases:
        listed = json.loads(subprocess.check_output([*chosen, "--show-only=json-v1"]))
        test = next(one for one in listed["tests"] if one["name"] == name)
        command = test["command"]
        if rerun.runner == "gtest" or "pytest" in command:
            properties = {one["name"]: one["value"] for one in test["properties"]}
            if not cases_pass(rerun, command, properties):
                return None
            return f"{rerun.passed + len(rerun.cases)} passed, {rerun.skipped} skipped in 0s"
    output = run([*chosen, "--verbose", "--no-tests=error", "--fixture-exclude-any", ".*"])
    if output is None or "***Skipped" in output:
        return None
    return re.sub(r"^\d+: ", "", output, flags=re.M)


def after_ctest(log: Path, report: Path, ctest: Sequence[str]) -> bool:
    """Returns whether all failed tests have passed now."""
    try:
        tree = xml.parse(report)
    except (OSError, xml.ParseError):
        return False
    failed = [case for case in tree.iter("testcase") if case.get("status") == "fail"]
    if len(failed) > MOST_TESTS:
        print(f"== {len(failed)} tests have failed, which is too many for a second run")
        return False
    text, left = log.read_text(errors="replace"), len(failed)
    for case in failed:
        name, rerun = case.get("name", ""), None
        # The report does not tell a timeout from a crash.
        if end := re.search(rf"#\d+: {re.escape(name)} \.*\*\*\*(Failed|Timeout) ", text):
            rerun = judge(case.findtext("system-out") or "", end[1] == "Timeout")
        full_name = f"{report.parent.name}: {name}"
        if not announce(full_name, rerun) or rerun is None:
            continue
        if (output := second_run(name, rerun, ctest)) is not None:
            note(full_name, rerun)
            case.clear()
            case.attrib.update(name=name, status="run")
            xml.SubElement(case, "system-out").text = re.sub(r"[\x00-\x09\x0b-\x1f]", " ", output)
            left -= 1
    tree.write(report, encoding="utf-8")
    return bool(failed) and left == 0


def after_pytest(log: Path, command: Sequence[str]) -> bool:
    """Returns whether all failed cases have passed now."""
    text = log.read_text(errors="replace")
    rerun = judge(text)
    rerun = rerun if rerun and rerun.runner == "pytest" else None
    if not (announce(log.stem, rerun) and rerun and cases_pass(rerun, command, {})):
        return False
    note(log.stem, rerun)
    log.write_text(re.sub(r"^(FAILED|ERROR) (?=\S+::)", "PASSED ", text, flags=re.M))
    return True


def main(runner: str, log: str, *command: str) -> bool:
    """Returns whether no failure is left."""
    if not os.environ.get("UNSTEADY_TESTS"):
        return False
    if runner == "pytest":
        return after_pytest(Path(log), command)
    return after_ctest(Path(log), Path(command[0]), command[1:])


if __name__ == "__main__":
    sys.exit(0 if main(*sys.argv[1:]) else 1)
