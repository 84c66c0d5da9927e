"""Decides from a failed test's output whether a busy machine can explain the failure.

The answer is no unless every failure that the output reports is of a known kind: a timeout, a peer
that is late or lost, or a port in use. So a wrong number on one rank is not excused by the lost
peer that another rank then reports.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

SANITIZER = re.compile(r"Sanitizer|: runtime error: |^(E +)?simgpu: (?!GPU \d+ loads)", re.M)
CUT = "This part of the test output was removed"  # by ctest
CRASH = re.compile(
    r"Segmentation fault|SIG(SEGV|ABRT|BUS|FPE|ILL)\b|Fatal Python error|terminate called"
    r"|core dumped|Assertion .* failed"
)
WRONG = re.compile(r"\b(wrong|differs?|mismatch(ed)?|not (close|equal)|nan)\b|\bFAIL\b", re.I)

# What load causes by itself.
_OF_SYSTEM = r"(\w+\.)*(OSError|RuntimeError|ConnectionError|Error|BackendError|Dist\w*Error): .*"
CAUSE = re.compile(
    r"(\w+\.)*(Timeout|TimeoutError|TimeoutExpired)(:|$)"
    r"|(AssertionError: )?ranks \[[\d, ]+\] have not ended$"
    r"|the work is still pending$"
    r"|((\w+\.)*PeerLost: .*|" + _OF_SYSTEM + r")no sign of life"
    r"|(System: .*|" + _OF_SYSTEM + r")([Aa]ddress already in use|EADDRINUSE)"
    r"|" + _OF_SYSTEM + r"([Tt]imed out|wait timeout after)"
)
# What any failure of another process causes, too.
CONSEQUENCE = re.compile(
    r"(\w+\.)*(PeerLost|ConnectionRefusedError|ConnectionResetError): "
    r"|" + _OF_SYSTEM + r"(PeerLost: |rank \d+ (died|is lost|has left)"
    r"|Connection (closed|reset) by peer)"
)
# How a test says that a program has failed whose output follows. That may have ended in silence.
PROGRAM_FAILED = re.compile(r"AssertionError: [(\[].*[)\]]:$|(\w+\.)*ChildFailedError:")
TRACEBACK = "Traceback (most recent call last):"
RANK = re.compile(r"^(\[rank\d+\]: ?|(AssertionError: )?(rank \d+: )?(?=Traceback))")


@dataclass
class Rerun:
    """What runs once more.

    runner: "pytest", "gtest", or empty if the test can only run whole.
    cases: those of that runner which have failed.
    passed, skipped: the other cases.
    """

    reason: str
    runner: str = ""
    cases: tuple[str, ...] = ()
    passed: int = 0
    skipped: int = 0


def _findings(text: str) -> Iterator[str]:
    """The exception of each traceback, and each other line that speaks of a failure."""
    is_in_traceback = False
    for line in text.splitlines():
        line = RANK.sub("", line).rstrip()
        if line == TRACEBACK:
            is_in_traceback = True
        elif is_in_traceback and line.startswith(" "):
            continue
        elif (
            is_in_traceback
            or WRONG.search(line)
            or re.match(r"rank \d+: ended with|ranks \[", line)
        ):
            is_in_traceback = False
            yield line
    if is_in_traceback:
        yield "a traceback without its end"


def _excuse(findings: list[str], is_complete: bool) -> str:
    """The finding that load explains, or "". `is_complete`: each failed rank is among them."""
    is_complete = is_complete and not any(map(PROGRAM_FAILED.match, findings))
    findings = [one for one in findings if not PROGRAM_FAILED.match(one)]
    if not all(CAUSE.match(one) or CONSEQUENCE.match(one) for one in findings):
        return ""
    if any(map(WRONG.search, findings)):
        return ""
    causes = [one for one in findings if CAUSE.match(one)] or (findings if is_complete else [])
    return causes[0] if causes else ""


def _of_pytest_case(section: str) -> str:
    report, *captured = re.split(r"^-+ Captured .* -+$", section, flags=re.M)
    findings = list(_findings("\n".join(captured)))
    blocks = re.findall(r"(?:^E(?: .*)?\n)+", report, re.M)  # one for each chained exception
    for block in blocks:
        indent = len(block) - len(block[1:].lstrip(" "))
        lines = [line[indent:] for line in block.splitlines()]
        if RANK.sub("", lines[0]) != TRACEBACK:
            findings.append(lines.pop(0).rstrip())
        findings += _findings("\n".join(lines))
    return _excuse(findings, True) if blocks and not CRASH.search(section) else ""


def _count(pattern: str, text: str) -> int:
    return sum(map(int, re.findall(pattern, text, re.M)))


def _of_pytest(output: str) -> Rerun | None:
    body, _, summary = output.rpartition(" short test summary info ")
    body = re.split(r"^=+ (?:warnings summary|slowest .*) =+$", body, flags=re.M)[0]
    reasons = list(map(_of_pytest_case, re.split(r"^_+ [^_ ].* _+$", body, flags=re.M)[1:]))
    cases = re.findall(r"^(?:FAILED|ERROR) (\S+?::[^\s\[]+(?:\[.*?\])?)(?: - |$)", summary, re.M)
    totals = "".join(re.findall(r"^=* ?\d+ \w+.* in [\d.]+s", summary, re.M)[-1:])
    is_whole = len(cases) == len(reasons) == _count(r"(\d+) (?:failed|error)", totals)
    if not (cases and is_whole and all(reasons)) or re.search(r"^!+ .* !+$", summary, re.M):
        return None
    others = _count(r"(\d+) passed", totals), _count(r"(\d+) skipped", totals)
    return Rerun(reasons[0], "pytest", tuple(dict.fromkeys(cases)), *others)


def _of_gtest_case(text: str) -> str:
    findings = list(_findings(text))
    for failure in re.split(r"^.*: Failure\n", text, flags=re.M)[1:]:
        status = re.match(
            r"Value of: succeeds\(.*\n  Actual: false \((.*)\)\n|Failed\n(.*)"
            r'|C\+\+ exception with description "(.*)',
            failure,
        )
        findings.append("".join(status.groups("")) if status else "a failed comparison")
    # Tests that start processes check their exit status, which is a comparison.
    return "" if CRASH.search(text) else _excuse(findings, True)


def _gtest_cases(output: str) -> Iterator[tuple[str, str, str]]:
    """Each case's name, result and output. The result is empty if the case has not ended."""
    for part in re.split(r"^\[ RUN      \] ", output, flags=re.M)[1:]:
        name, _, text = part.partition("\n")
        end = re.search(rf"^\[ +(OK|FAILED|SKIPPED) +\] {re.escape(name)}[ ,]", text, re.M)
        yield (name, end[1], text[: end.start()]) if end else (name, "", text)


def _of_gtest(output: str) -> Rerun | None:
    cases = list(_gtest_cases(output))
    results = [result for _, result, _ in cases]
    reasons = {name: _of_gtest_case(text) for name, result, text in cases if result == "FAILED"}
    if not (reasons and all(reasons.values()) and all(results) and "[  PASSED  ]" in output):
        return None
    others = results.count("OK"), results.count("SKIPPED")
    return Rerun(next(iter(reasons.values())), "gtest", tuple(reasons), *others)


def _has_failed_before_its_end(output: str) -> bool:
    """Whether a test that was killed had failed in a way that load does not explain."""
    if cases := list(_gtest_cases(output)):
        suspects = [text for _, result, text in cases if result in ("", "FAILED")]
        failed = [text for text in suspects if ": Failure\n" in text or CRASH.search(text)]
        return not all(map(_of_gtest_case, failed))
    findings = list(_findings(output))
    # Until their end, pytest and unittest show a failure only as a letter or a word.
    has_mark = re.search(r"^[.sxX]*[FE][.sxXFEu]*( +\[ *\d+%\])?$| \.\.\. ERROR$", output, re.M)
    return bool(has_mark or CRASH.search(output) or (findings and not _excuse(findings, True)))


def judge(output: str, has_timed_out: bool = False) -> Rerun | None:
    """None if the failure is final. `has_timed_out`: ctest has killed the test at its limit."""
    if SANITIZER.search(output) or CUT in output:
        return None
    if has_timed_out:
        return None if _has_failed_before_its_end(output) else Rerun("it ran past its time limit")
    if " short test summary info " in output:
        return _of_pytest(output)
    if "[ RUN      ] " in output:
        return _of_gtest(output)
    reason = "" if CRASH.search(output) else _excuse(list(_findings(output)), False)
    return Rerun(reason) if reason else None
