"""Runs one tool of lint in the root of the tree."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@dataclass
class Check:
    """One run of a tool. A check that cannot run has a `problem` in place of a command."""

    name: str
    command: Sequence[str] = ()
    problem: str = ""

    def run(self) -> str:
        """What is wrong; empty if the check passes."""
        if self.problem:
            return self.problem
        done = subprocess.run(
            self.command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        return (done.stdout.strip() or f"exit status {done.returncode}") if done.returncode else ""
