"""The steps of bench/gpu_quick.py: commands with time limits and logs, and their summary."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


class Step:
    """A command that runs in the background, with a time limit and a log."""

    def __init__(self, log: Path, end: float, command: Sequence[object], **variables: str):
        self.name, self.log, self.end = log.stem, log, end
        self.begin, self.seconds = time.monotonic(), 0.0
        self.verdict = "" if end > self.begin else "not run: no time was left"
        self.process: subprocess.Popen[bytes] | None = None
        with log.open("w", encoding="utf-8") as file, contextlib.suppress(OSError):
            if not self.verdict:
                self.process = subprocess.Popen(
                    [str(word) for word in command],
                    cwd=ROOT,
                    env={**os.environ, **variables},
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
        if self.process is None and not self.verdict:
            self.verdict = f"FAILED: {command[0]} cannot be started"

    def signal(self, number: int) -> None:
        """Signals the command and all that it has started, in whichever process group."""
        if self.process is None or self.verdict:
            return
        for entry in Path("/proc").iterdir():
            with contextlib.suppress(OSError, ValueError):
                if os.getsid(int(entry.name)) == self.process.pid:
                    os.kill(int(entry.name), number)

    def wait(self) -> bool:
        """Waits for the command's end or for its limit. Returns whether it has passed."""
        if self.process is not None and not self.verdict:
            try:
                status = self.process.wait(max(0, self.end - time.monotonic()))
                verdict = "passed" if status == 0 else f"FAILED with status {status}"
            except subprocess.TimeoutExpired:
                self.signal(signal.SIGTERM)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self.process.wait(3)
                verdict = "STOPPED at its time limit"
            self.signal(signal.SIGKILL)
            self.verdict, self.seconds = verdict, time.monotonic() - self.begin
        return self.verdict == "passed"

    def follow(self) -> Iterator[str]:
        """Yields all output so far once a second, and a last time after the end or the limit."""
        while self.process and self.process.poll() is None and time.monotonic() < self.end:
            yield self.output()
            time.sleep(1)
        self.wait()
        yield self.output()

    def output(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")


class Run:
    """The steps of one run, and their summary."""

    def __init__(self, folder: Path, seconds: float) -> None:
        self.folder, self.seconds, self.end = folder, seconds, time.monotonic() + seconds
        self.steps: list[Step] = []
        self.rows: list[tuple[str, bool, str]] = []  # name, passed, text
        self._progress = folder / "progress.json"
        self._passed: dict[str, list[str]] = {}  # the sections of the stages that have passed
        if self._progress.exists():
            self._passed = json.loads(self._progress.read_text(encoding="utf-8"))
        self.sections = [section for its in self._passed.values() for section in its]

    def stage(self, name: str, action: Callable[[], object]) -> None:
        """Runs the action, unless it has passed in an earlier run or no time is left."""
        if name in self._passed:
            self.record(name, True, "passed in an earlier run")
        elif time.monotonic() >= self.end:
            self.record(name, False, "not run: no time was left, so run this again")
        else:
            self.attempt(name, action)

    def attempt(self, name: str, action: Callable[[], object]) -> None:
        """Runs the action, and notes for later runs that it has passed, if all its rows have."""
        rows, sections = len(self.rows), len(self.sections)
        action()
        if all(passed for _, passed, _ in self.rows[rows:]):
            self._passed[name] = self.sections[sections:]
            self._progress.write_text(json.dumps(self._passed), encoding="utf-8")

    def passed_stages(self) -> list[str]:
        """Returns the names of those that have passed, in this run or in an earlier one."""
        return list(self._passed)

    def start(self, name: str, share: float, *command: object, **variables: str) -> Step:
        """Starts a step that may take `share` of the whole run's time, or what is left of it."""
        end = min(self.end, time.monotonic() + share * self.seconds)
        self.steps.append(Step(self.folder / f"{name}.log", end, command, **variables))
        return self.steps[-1]

    def finish(self, step: Step) -> bool:
        passed = step.wait()
        self.record(step.name, passed, f"{step.verdict} ({step.seconds:.0f} s){tests_in(step)}")
        return passed

    def record(self, name: str, passed: bool, text: str) -> None:
        self.rows.append((name, passed, text))
        print(f"{name}: {text}", flush=True)
        self.save()

    def save(self) -> None:
        lines = ["# Tersum on a GPU", "", "| step | result |", "|---|---|"]
        lines += [f"| {name} | {text} |" for name, _, text in self.rows]
        text = "\n\n".join(["\n".join(lines), *self.sections]) + "\n"
        (self.folder / "quick.md").write_text(text, encoding="utf-8")


def tests_in(step: Step) -> str:
    """Counts the tests in a log of GoogleTest or pytest, also in one that was stopped."""
    text = step.output()
    verdicts = re.findall(r"(?m)^\[ +(OK|FAILED|SKIPPED) +\] .* \(\d+ ms\)$", text)
    verdicts += re.findall(r"(?m)^\S+::.* (PASSED|FAILED|ERROR|SKIPPED)\b", text)
    passed, skipped = verdicts.count("OK") + verdicts.count("PASSED"), verdicts.count("SKIPPED")
    counts = (
        f"; tests: {passed} passed, {len(verdicts) - passed - skipped} failed, {skipped} skipped"
    )
    return counts if verdicts else ""
