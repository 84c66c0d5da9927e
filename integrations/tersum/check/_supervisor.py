"""Runs the parts in a child process, and writes the report.

A part may hang inside CUDA with Python's lock, or crash. So the time limits are kept from outside.
"""

from __future__ import annotations

import json
import os
import queue
import re
import signal
import subprocess
import sys
import threading
import time
from typing import IO, Any

_COMPILE_SECONDS = 600  # for the part that imports tersum.torch
_GRACE_SECONDS = 1.0  # for the child to say where it is
_MOST_FRAMES = 12
_STOPPED = "it was stopped from outside; if another rank has failed, its output says why"
_SECRET_NAME = re.compile("SECRET|TICKET|TOKEN|PASSW|_KEY")


def without_secrets(text: str) -> str:
    """Errors may quote what the environment holds."""
    for name, value in os.environ.items():
        if _SECRET_NAME.search(name) and len(value) >= 6:  # shorter ones are switches
            text = text.replace(value, "***")
    return text


class _Report:
    """Prints each part when it ends. Ranks other than 0 print only their failures."""

    def __init__(self, rank: str) -> None:
        self._rank = rank
        self.part, self.began, self.lines = "start", time.monotonic(), list[str]()
        self.passed = self.failed = 0

    def begin(self, part: str) -> None:
        self.part, self.began, self.lines = part, time.monotonic(), []

    def end(self, failure: str) -> None:
        """An empty `failure` passes the part."""
        self.failed += bool(failure)
        self.passed += not failure
        verdict = f"FAILED on rank {self._rank}: {failure}" if failure else "passed"
        if failure or self._rank == "0":
            head = f"{self.part}: {verdict} ({time.monotonic() - self.began:.0f} s)"
            print(without_secrets("\n    ".join([head, *self.lines])), flush=True)
        self.lines = []

    def close(self) -> int:
        if self._rank == "0":
            print(f"tersum-check: {self.passed} passed, {self.failed} failed", flush=True)
        return 1 if self.failed else 0


def _read(pipe: IO[str], events: queue.SimpleQueue[dict[str, Any]]) -> None:
    """Events are lines of JSON. All else is the stack that faulthandler writes."""
    for line in pipe:
        events.put(json.loads(line) if line.startswith('{"') else {"frame": line.strip()})
    events.put({"gone": True})


def _follow(
    child: subprocess.Popen[bytes],
    events: queue.SimpleQueue[dict[str, Any]],
    report: _Report,
    limit: float,
) -> None:
    """Until the last part has ended, or one cannot."""
    frames: list[str] = []
    failure, give_up = "", 0.0
    while True:
        seconds = max(limit, _COMPILE_SECONDS) if report.part == "start" else limit
        end = give_up if failure else report.began + seconds
        try:
            event = events.get(timeout=min(max(0, end - time.monotonic()), threading.TIMEOUT_MAX))
        except queue.Empty:
            if failure:
                break
            event = {"stop": f"it has not ended in {seconds:g} s (--limit)"}
        if "frame" in event:
            frames += filter(None, [event["frame"]])
        elif "line" in event:
            report.lines.append(event["line"])
        elif "gone" in event:
            failure = failure or f"the process has ended with status {child.wait()}"
            break
        elif failure:
            continue
        elif "stop" in event:
            failure, give_up = event["stop"], time.monotonic() + _GRACE_SECONDS
            child.send_signal(signal.SIGUSR1)
        elif "begin" in event:
            report.begin(event["begin"])
        else:
            report.end(event["failure"])
            if event["is_last"]:
                return
    report.lines += frames[:_MOST_FRAMES]
    report.end(failure)


def supervise(options: dict[str, Any], rank: str) -> int:
    """Returns the exit status."""
    events: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
    for number in (signal.SIGTERM, signal.SIGINT):  # as torchrun does when another rank has failed
        signal.signal(number, lambda *_: events.put({"stop": _STOPPED}))
    reading, writing = os.pipe()
    command = [sys.executable, "-m", "tersum.check._rank", str(writing), json.dumps(options)]
    child = subprocess.Popen(command, pass_fds=[writing], stdin=subprocess.DEVNULL)
    os.close(writing)
    pipe = os.fdopen(reading, encoding="utf-8", errors="replace")
    threading.Thread(target=_read, args=(pipe, events), daemon=True).start()
    report = _Report(rank)
    try:
        _follow(child, events, report, options["limit"])
        if not report.failed:
            child.wait(options["limit"])
    except subprocess.TimeoutExpired:
        report.begin("exit")
        report.end(f"the process has not ended in {options['limit']:g} s (--limit)")
    finally:
        child.kill()
    return report.close()
