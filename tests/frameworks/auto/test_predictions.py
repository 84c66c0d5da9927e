"""What TERSUM_AUTO expects of a step under the Trainer, against the kernel's count."""

import re
import statistics
from pathlib import Path

import pytest
from engines import ENVIRONMENT
from launching import launch

PROGRAM = Path(__file__).parents[1] / "programs/predicted.py"
UNITS = {"kB": 1e3, "MB": 1e6}
TUNINGS = {"full": [], "lora": ["--lora", 128, "--rate", 2e-4]}


@pytest.mark.soak(but=["fsdp2-full-4"], long=True)
@pytest.mark.parametrize("micro_batches", [1, 4, 8])
@pytest.mark.parametrize("tuning", TUNINGS)
@pytest.mark.parametrize("kind", ["ddp", "fsdp1", "fsdp2", "zero2", "zero3"])
def test_the_expected_bytes_and_time_are_those_of_a_step(tmp_path, kind, tuning, micro_batches):
    words = kind, micro_batches, *TUNINGS[tuning]
    options = {"on_hosts": True, "environment": ENVIRONMENT, "emulate": "200mbit"}
    result = launch(PROGRAM, tmp_path, *words, auto="preset:lean", **options)
    size, unit = re.search(r"a step's exchange.* to send (\S+) (\w+)", result.output).groups()
    expected, counted = float(size) * UNITS[unit], statistics.mean(result.first["step_bytes"])
    print(f"{kind} {tuning} {micro_batches}: expected {expected:.0f}, counted {counted:.0f}")
    assert expected == pytest.approx(counted, rel=0.15)
    assert "replaces the" not in result.output  # Both estimates rest on the same rates.
    lines = [line for line in result.output.split("\n") if "tersum:" in line]
    assert len(lines) <= 10 and all(line.startswith("tersum:") for line in lines)  # It has a bar.
