"""Charts and the progress bar: with matplotlib and tqdm, and without them."""

import io
import json
import os
import re
import subprocess
import sys
import xml.etree.ElementTree as xml
from pathlib import Path

import pytest
import tersum
from tersum.compare._charts import Series, bar_chart, line_chart, scatter_chart
from tersum.compare._progress import Bar

pytestmark = pytest.mark.long

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"


def groups(picture, prefix):
    return [g for g in xml.fromstring(picture).iter() if g.get("id", "").startswith(prefix)]


def places(picture):
    (line,) = groups(picture, "series-")
    return [(float(point.get("x")), float(point.get("y"))) for point in line.iterfind(".//{*}use")]


def texts(picture, tag="text"):
    return [node.text for node in xml.fromstring(picture).iterfind(f".//{{*}}{tag}")]


@pytest.mark.parametrize("logarithmic", [False, True])
def test_a_larger_value_is_higher(logarithmic):
    line = Series("a", [(1, 2), (2, 4), (4, 8)])
    (x1, y1), (x2, y2), (x3, y3) = places(
        line_chart("t", "s", "y", [line], logarithmic=logarithmic)
    )
    assert x3 - x2 == pytest.approx(x2 - x1, abs=0.2)
    assert (y1 - y2) * (1 if logarithmic else 2) == pytest.approx(y2 - y3, abs=0.2)
    assert y3 < y1


def test_time_has_an_even_axis():
    line = Series("a", [(10, 1), (20, 1), (40, 1)])
    x1, x2, x3 = (x for x, _ in places(line_chart("t", "s", "y", [line], x_title="seconds")))
    assert x3 - x2 == pytest.approx(2 * (x2 - x1), abs=0.2)


def test_one_size_and_one_value_are_enough():
    assert len(places(line_chart("t", "s", "y", [Series("a", [(8, 1)])], logarithmic=True))) == 1


@pytest.mark.parametrize("low, high", [(0.03, 0.04), (1, 6), (47, 999), (0.2, 12345)])
def test_a_logarithmic_axis_has_some_plain_numbers(low, high):
    picture = line_chart("t", "s", "y", [Series("a", [(1, low), (2, high)])], logarithmic=True)
    ticks = [float("".join(tick.itertext())) for tick in groups(picture, "ytick_")]
    assert 2 <= len(set(ticks)) == len(ticks) < 12


def test_bars_may_be_missing():
    assert len(groups(bar_chart("t", "s", "y", ["g", "h"], [Series("a", [1, None])]), "bar-")) == 1


def test_a_name_that_would_cover_another_is_only_shown_under_the_pointer():
    points = [("low <1>", 10, 1), ("covered", 10, 1.01), ("$far$", 1000, 50)]
    picture = scatter_chart("t", "s", "y", "x", points)
    assert texts(picture, "title") == [name for name, _, _ in points]
    assert {name for name, _, _ in points} - set(texts(picture)) == {"covered"}


@pytest.fixture
def without_extra(tmp_path):
    """Runs Python where matplotlib and tqdm cannot be imported."""
    for name in ("matplotlib", "tqdm"):
        (tmp_path / f"{name}.py").write_text("raise ModuleNotFoundError")
    path = os.pathsep.join([str(tmp_path), *sys.path])

    def run(*arguments):
        command, environment = [sys.executable, "-B", *arguments], {"PYTHONPATH": path}
        done = subprocess.run(command, capture_output=True, text=True, env=os.environ | environment)
        assert (done.returncode, done.stderr.count("pip install matplotlib")) == (0, 1), done.stderr
        assert not list(tmp_path.rglob("*.svg"))
        return done.stdout

    return run


def test_compare_gives_its_tables_without_the_extra(without_extra, tmp_path):
    settings = {"version": tersum.__version__, "ranks": 4, "steps": None, "cores": os.cpu_count()}
    run = {"task": "digits", "spec": "none", "seed": 1, "progress": [[100, 2.0]]}
    run |= dict.fromkeys(["step_ms", "compute_ms", "exchange_ms", "sent_bytes"], 5.0)
    (tmp_path / "results.json").write_text(json.dumps({"settings": settings, "runs": [run]}))
    command = "-m tersum.compare none --tasks digits --seeds 1".split()
    text = without_extra(*command, "--output", tmp_path, "--report", tmp_path / "page.html")
    assert "| `none` | 98.00 % |" in text
    assert "98.00 %" in (tmp_path / "page.html").read_text()


def test_benchmarks_get_their_summary_without_matplotlib(without_extra, tmp_path):
    row = {"spec": "fp16", "count": 1024}
    for kind in ("encode", "decode", "decode_add"):
        row |= {f"{kind}_us": 12, f"{kind}_floor_us": 12}
    document = {"tool": "compressors_cuda", "device": "Card", "rows": [row]}
    (tmp_path / "small.json").write_text(json.dumps(document))
    without_extra(SCRIPTS / "plot_results.py", tmp_path)
    summary = (tmp_path / "summary.md").read_text()
    assert "| `fp16` | 12 (1.00) |" in summary and ".svg" not in summary


@pytest.mark.parametrize("terminal, has_tqdm", [(True, True), (True, False), (False, True)])
def test_each_training_gets_a_line_and_a_terminal_a_bar(monkeypatch, terminal, has_tqdm):
    stream = io.StringIO()
    stream.isatty = lambda: terminal
    monkeypatch.setattr(sys, "stderr", stream)
    if not has_tqdm:
        monkeypatch.setitem(sys.modules, "tqdm", None)
    bar, run = Bar(1, 2), {"task": "text", "spec": "fp16", "seed": 3}
    bar.show(run, 0.5)
    bar.finish(run, "loss 2.1")
    assert "2/2  text, fp16, seed 3  loss 2.1\n" in stream.getvalue()
    assert bool(re.search(r" 75%\|.*text, fp16", stream.getvalue())) == (terminal and has_tqdm)
    assert ("pip install tqdm" in stream.getvalue()) == (not has_tqdm)
