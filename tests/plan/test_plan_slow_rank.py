"""tersum-plan with timelines in which the ranks compute for different times, and its picture."""

import json
import re
from xml.etree import ElementTree

import pytest
from compatibility.compatibility_support import BUILD, run

pytestmark = pytest.mark.long

LINK_MS = 100  # The gradient's 100 MB take so long between 2 ranks at 8 Gbit/s.
GREY = "#c8c8c8"


def event(rank, category, name, begin_ms, end_ms):
    times = {"ts": 1e3 * begin_ms, "dur": 1e3 * (end_ms - begin_ms)}
    arguments = {"key": "w", "bytes": 100_000_000}
    return {"ph": "X", "pid": rank, "cat": category, "name": name, "args": arguments, **times}


def timeline(steps, waits_in="wait"):
    """Returns the events of steps, each of which has the milliseconds that the ranks compute."""
    events, now = [], 0
    for computing in steps:
        last = now + max(computing)
        for rank, own in enumerate(computing):
            made = now + own
            if waits_in == "barrier":
                events.append(event(rank, "collective", "barrier", made, last))
                made = last
            events.append(event(rank, "gradient", "made", made, made))
            events.append(event(rank, "slice", "exchanging", made, last + LINK_MS))
            if waits_in != "stream":
                events.append(event(rank, "program", "wait", made, last + LINK_MS))
        now = last + LINK_MS
    return events


@pytest.fixture
def plan(tmp_path):
    def planned(events, *options, gbit=8):
        (tmp_path / "timeline.json").write_text(json.dumps({"traceEvents": events}))
        command = BUILD / "src/tools/tersum-plan", tmp_path, "--ranks", 2, "--gbit", gbit, "--gpu"
        return json.loads(run(*command, "--optimizer", "adamw", "--json", *options).stdout)

    return planned


@pytest.mark.parametrize("waits_in", ["wait", "stream", "barrier"])
@pytest.mark.parametrize("computing", [(10, 300), (300, 10), (10, 11, 300, 10), (10, 290, 300, 10)])
def test_a_slow_rank_is_named_in_place_of_a_lossy_method(plan, computing, waits_in):
    found, slow = plan(timeline([computing] * 6, waits_in)), computing.index(300)
    assert found["slow_rank"] == {"rank": slow, "compute_ms": 300, "usual_ms": 10}
    assert found["compute_ms"] == pytest.approx(300)
    assert min(one["step_ms"] for one in found["ranking"]) >= 300
    advice = found["advice"]
    assert (advice["compressor"], advice["sync"]) == ("none", None)
    assert f"Rank {slow} computes for 300 ms" in advice["text"]
    assert "TERSUM_COMPRESSOR" not in advice["text"] + "".join(advice["settings"])


def test_a_link_that_costs_more_than_the_slow_rank_still_gets_a_compressor(plan):
    found = plan(timeline([(10, 300)] * 6), "-c", "preset:lean", "--sync", "none", gbit=0.5)
    assert found["advice"]["compressor"] == "preset:lean" and found["advice"]["step_ms"] > 300
    assert "Rank 1 computes for 300 ms" in found["advice"]["text"]


@pytest.mark.parametrize(
    ("steps", "compute_ms"),
    [
        ([(50, 52)] * 6, 52),
        ([(50, 50)] * 3 + [(50, 5000)] + [(50, 50)] * 3, 50),  # a single pause
        ([(80, 20, 20), (20, 80, 20), (20, 20, 80)] * 3, 80),  # another rank in each step
    ],
)
def test_no_rank_is_named_unless_it_is_usually_slow(plan, steps, compute_ms):
    found = plan(timeline(steps))
    assert found["slow_rank"] is None and found["compute_ms"] == pytest.approx(compute_ms)
    assert found["advice"]["compressor"] != "none"


@pytest.mark.parametrize("gbit", [0.003, 1, 7, 400])
def test_the_picture_marks_the_bars_that_decide_and_has_round_ticks(plan, tmp_path, gbit):
    advice = plan(timeline([(37, 39)] * 5), "--svg", tmp_path / "plan.svg", gbit=gbit)["advice"]
    shapes = list(ElementTree.parse(tmp_path / "plan.svg").getroot())
    ticks = [float(one.text) for one in shapes if one.get("text-anchor") == "middle"]
    assert re.fullmatch(r"[125]e.*", f"{ticks[1]:.3e}".replace(".000", ""))
    assert ticks == [n * ticks[1] for n in range(len(ticks))] and ticks[-1] >= advice["dense_ms"]

    # A bar follows its name.
    bars = {a.text: b for a, b in zip(shapes, shapes[1:]) if a.get("text-anchor") == "end"}
    advised = f"sync {advice['sync']}" if advice["sync"] else advice["compressor"]
    assert {name for name, bar in bars.items() if bar.get("fill") != GREY} == {"none", advised}
    assert sum((one.text or "").endswith(", advised") for one in shapes) == 1
