"""What the launcher's first line says of the link."""

import re
from pathlib import Path

import pytest
from launching import launch
from rank_processes import run_ranks
from tersum.torch import _groups, _link
from tersum.torch._launcher import hardware, link_use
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


@pytest.mark.parametrize(("spec", "factor"), [(LEAN, 10 / 7), ("preset:small", 8), ("bf16", 8)])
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


@pytest.fixture
def ports(tmp_path, monkeypatch):
    """Two active ports of 200 Gbit/s and one that is down. Returns the folder of their files."""
    for number, state in enumerate(["4: ACTIVE", "4: ACTIVE", "1: DOWN"]):
        device = tmp_path / f"sys/mlx5_{number}"
        (device / "ports/1").mkdir(parents=True)
        (device / f"device/infiniband_verbs/uverbs{number}").mkdir(parents=True)
        (device / "ports/1/state").write_text(f"{state}\n")
        (device / "ports/1/rate").write_text("200 Gb/sec (4X HDR)\n")
        (tmp_path / f"uverbs{number}").touch()
    monkeypatch.setattr(hardware, "RDMA_DEVICES", tmp_path / "sys")
    monkeypatch.setattr(hardware, "RDMA_FILES", tmp_path)
    monkeypatch.setattr(hardware, "RDMA_LIBRARY", "libc.so.6")
    for name in "NCCL_IB_DISABLE", "NCCL_NET", "NCCL_IB_HCA":
        monkeypatch.delenv(name, raising=False)
    return tmp_path


@pytest.mark.parametrize(
    ("name", "value", "gbit"),
    [
        ("NCCL_IB_DISABLE", "0", 400),
        ("NCCL_IB_DISABLE", "1", 0),
        ("NCCL_NET", "Socket", 0),
        ("NCCL_IB_HCA", "mlx5", 400),
        ("NCCL_IB_HCA", "=mlx5", 0),
        ("NCCL_IB_HCA", "mlx5_1:1,mlx5_0:2", 200),
        ("NCCL_IB_HCA", "^=mlx5_0", 200),
    ],
)
def test_active_rdma_ports_count_unless_nccl_must_not_use_them(
    ports, monkeypatch, name, value, gbit
):
    monkeypatch.setenv(name, value)
    assert hardware.rdma_bytes_per_second() == gbit * 1e9 / 8


def test_rdma_ports_that_a_container_only_shows_do_not_count(ports, monkeypatch):
    (ports / "uverbs0").unlink()
    assert hardware.rdma_bytes_per_second() == 200e9 / 8
    with monkeypatch.context() as changed:
        changed.setattr(hardware, "RDMA_LIBRARY", "libmissing.so.1")
        assert hardware.rdma_bytes_per_second() == 0
    (ports / "uverbs1").unlink()
    assert hardware.rdma_bytes_per_second() == 0


def _measure_on_paper(me, rate, cheap_bytes, burst, delays):
    """Times come from a token bucket, and `delays` adds seconds to the transfers that it names."""
    sizes = []

    def seconds(ring, size):
        shaped = size - min(size, max(0, burst - sum(sizes)))
        taken = 1e-4 + shaped / rate + delays.get(len(sizes), 0)
        sizes.append(size)
        ring.sent_bytes, ring.spent_seconds = sum(sizes), ring.spent_seconds + taken
        return taken

    _link._Ring.seconds = seconds
    return _link.measure(_groups.backend_of(), [[0], [1]], cheap_bytes)


@pytest.mark.parametrize(
    ("rate", "cheap_bytes", "burst", "delays"),
    [
        (3e9, 1e5, 0, dict.fromkeys(range(3, 9), 0.02)),  # while the connections open
        (12e6, 1e5, 1e6, {4: 0.008}),  # a late thread within the burst
        (12e6, 1e9, 1e6, {}),
        (12e6, 1e5, 3e5, {}),
        (12e6, 1e9, 0, {5: 0.2}),  # a lost packet
        (12e6, 1e5, 0, {4: 0.2}),
        (1e6, 1e5, 0, {3: 0.2}),
    ],
)
def test_neither_bursts_nor_stalls_are_taken_for_the_rate(rate, cheap_bytes, burst, delays):
    link = run_ranks(_measure_on_paper, rate, cheap_bytes, burst, delays, backend="gloo")[0]
    assert link.bytes_per_second == pytest.approx(rate, rel=0.25)


@pytest.mark.parametrize(
    ("later", "words"),
    [(125e6, "carried 2 Gbit/s, c"), (25e6, "1.2 Gbit/s on average, and 400 Mbit/s at its end")],
)
def test_the_last_line_tells_if_the_link_has_become_slower(monkeypatch, later, words):
    use, totals = link_use.LinkUse(), [0, 0.0]
    monkeypatch.setattr(link_use, "_totals", lambda: tuple(totals))
    use.begin(ranks_on_host=2)
    assert use.words() == ""
    for step in range(20_000):
        use.sample()
        totals[:] = totals[0] + (125e6 if step < 10_000 else later), totals[1] + 1
    assert words in use.words() and len(use._samples) <= 2048


def test_the_first_and_the_last_line_have_the_measured_link(tmp_path):
    output = launch(LOOP, tmp_path, "--steps", 1, compressor=LEAN, emulate="20mbit").output
    line = next(line for line in output.splitlines() if "takes over" in line)
    megabits = float(re.search(r"carries (?:about|at least) (\S+) Mbit/s", line)[1])
    ring, ours = seconds_in(line)
    assert megabits < 30 and ring > 4 * ours  # under load the link may seem slower
    assert float(re.search(r"During the run the link carried (\S+) Mbit/s", output)[1]) < 30
