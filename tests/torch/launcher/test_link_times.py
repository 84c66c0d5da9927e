"""What the launcher's first line says of the link."""

import re
from pathlib import Path

import pytest
from launching import launch
from tersum.torch._launcher import link_times
from tersum.torch._launcher.link_times import GradientSizes, Link, forecast

LOOP = Path(__file__).parent / "programs/loop.py"
LEAN, WARNING = "preset:lean", "Warning: compression saves no time"
BILLION_IN_BF16 = GradientSizes(10**9, 2 * 10**9, is_scattered=False, on_gpus=True)


def link_of(gbit, hosts=2, ranks=16):
    return Link(gbit * 1e9 / 8, False, 1e6, hosts, ranks)


def seconds_in(words):
    found = re.findall(r"([\d.]+) (m?s) with (?:a dense ring|Tersum)", words)
    return [float(value) / (1000 if unit == "ms" else 1) for value, unit in found]


def test_times_follow_from_the_bytes_on_a_hosts_link():
    words = forecast(link_of(10), BILLION_IN_BF16, LEAN, 0)
    assert seconds_in(words) == pytest.approx([3.0, 0.425], rel=0.02)
    assert "about 10 Gbit/s" in words and WARNING not in words
    sharded = BILLION_IN_BF16._replace(is_scattered=True)
    words = forecast(link_of(10, hosts=4, ranks=4), sharded, "none", 0)
    assert seconds_in(words) == [1.2, 1.2] and words.endswith("not counting the weights")


@pytest.mark.parametrize(("spec", "factor"), [(LEAN, 8 / 7), ("preset:small", 8), ("bf16", 8)])
def test_gradients_of_one_owner_at_a_time_take_longer(spec, factor):
    sharded = BILLION_IN_BF16._replace(is_scattered=True)
    even, uneven = (
        seconds_in(forecast(link_of(1, hosts=8), one, spec, 0))
        for one in (sharded, sharded._replace(owners_in_flight=0.01))
    )
    assert uneven == pytest.approx([even[0], factor * even[1]], rel=0.04)


def test_it_warns_where_the_ring_is_as_fast():
    assert WARNING in forecast(link_of(25), BILLION_IN_BF16, LEAN, rdma=400e9 / 8)
    assert WARNING in forecast(link_of(100), BILLION_IN_BF16._replace(on_gpus=False), LEAN, 0)


def test_it_gives_no_time_that_the_planner_does_not_know():
    words = forecast(link_of(10), BILLION_IN_BF16, "powersgd", 0)
    assert seconds_in(words) == [3.0] and WARNING not in words


def test_active_rdma_ports_count_unless_nccl_must_not_use_them(tmp_path, monkeypatch):
    for name, state in ("mlx5_0", "4: ACTIVE"), ("mlx5_1", "4: ACTIVE"), ("mlx5_2", "1: DOWN"):
        port = tmp_path / name / "ports/1"
        port.mkdir(parents=True)
        (port / "state").write_text(f"{state}\n")
        (port / "rate").write_text("200 Gb/sec (4X HDR)\n")
    monkeypatch.setattr(link_times, "RDMA_DEVICES", tmp_path)
    monkeypatch.delenv("NCCL_IB_DISABLE", raising=False)
    assert link_times.rdma_bytes_per_second() == 400e9 / 8
    monkeypatch.setenv("NCCL_IB_DISABLE", "1")
    assert link_times.rdma_bytes_per_second() == 0


def test_the_first_line_has_the_measured_link(tmp_path):
    output = launch(LOOP, tmp_path, "--steps", 1, compressor=LEAN, emulate="20mbit").output
    line = next(line for line in output.splitlines() if "takes over" in line)
    megabits = float(re.search(r"carries (?:about|at least) (\S+) Mbit/s", line)[1])
    ring, ours = seconds_in(line)
    assert megabits < 30 and ring > 4 * ours  # under load the link may seem slower
