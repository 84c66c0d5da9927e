"""The folders that tests in several places need."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
STORED = ROOT / "tests/compatibility/stored"  # state that earlier releases have saved
PROGRAMS = ROOT / "tests/harness/programs"  # unchanged training scripts
