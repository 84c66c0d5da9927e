"""What the launcher measures and says of the link."""

import re

import pytest
from launching import launch
from places import PROGRAMS
from rank_processes import run_ranks
from tersum.torch import _groups, _link, _trial
from tersum.torch._attach.lines import link_use

LOOP = PROGRAMS / "loop.py"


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
    assert link.rate == pytest.approx(rate, rel=0.25)


@pytest.mark.everyday
@pytest.mark.parametrize(
    ("early", "late", "words"),
    [
        (125e6, 125e6, None),
        (
            125e6,
            25e6,
            "The link's throughput has fallen from 2 Gbit/s to 400 Mbit/s",
        ),
        (2e6, 2e6, None),  # The transfers wait for other ranks.
        (20e6, 2e6, None),
    ],
)
def test_the_summary_gives_a_rate_only_if_it_is_the_links(monkeypatch, early, late, words):
    use, totals = link_use.LinkUse(), [0, 0.0]
    monkeypatch.setattr(link_use, "_totals", lambda: tuple(totals))
    use.begin(_trial.Result({}, {}, {}, {}, 250e6, "Gloo", ("eth0",), 0), 2, 250e6)
    for step in range(20_000):
        use.sample(use)
        totals[:] = totals[0] + (early if step < 10_000 else late), totals[1] + 1
    assert use._slowdown() == [f"{words} during the run"] * bool(words) and len(use._samples) < 100


def test_another_model_with_slower_transfers_says_nothing_of_the_link(monkeypatch):
    use, totals = link_use.LinkUse(), [0, 0.0]
    monkeypatch.setattr(link_use, "_totals", lambda: tuple(totals))
    use.begin(_trial.Result({}, {}, {}, {}, 125e6, "Gloo", (), 0), 1, 125e6)
    for rate in 125e6, 120e6, 60e6, 125e6, 30e6:
        model = object()
        for _ in range(50):
            use.sample(model)
            totals[:] = totals[0] + rate, totals[1] + 1
        assert use._slowdown() == []


def test_the_launcher_runs_the_trial_for_its_lines(tmp_path):
    output = launch(LOOP, tmp_path, "--steps", 1, compressor="preset:lean", emulate="10mbit").output
    assert float(re.search(r"on 2 hosts \((\S+) Mbit/s", output)[1]) < 15  # less under load
    assert int(re.search(r"verified, and Tersum took (\d+) % of Gloo", output)[1]) < 50
