"""What tersum-compare trains for digits and text, and what its tables say about given results."""

import json
import math
import os

import pytest
import tersum
import torch
from tersum.compare import (
    _charts,
    _job,
    _meetings,
    _pace,
    _page,
    _rank,
    _summary,
    _tasks,
    parse,
    specs_of,
    text,
    trainings,
)
from tersum.compare._progress import Bar

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--sync asp sign", "give their compressors behind"),
        ("--sync asp --all", "give their compressors behind"),
        ("--gbit 1 0", "--gbit is above 0"),
        ("--slow 0.5", "--slow at least 1"),
        ("--step-ms -1", "--step-ms not negative"),
        ("--seeds 0", "are at least 1"),
        ("--steps -1", "are at least 1"),
        ("--device cpu", "are for --tasks language"),
        ("--data text.txt", "are for --tasks language"),
    ],
)
def test_options_outside_their_limits_are_refused(arguments, words, capsys):
    with pytest.raises(SystemExit):
        parse(arguments.split())
    assert words in capsys.readouterr().err


@pytest.mark.ci
def test_each_seed_trains_each_task_once_with_each_spec_and_dense_first():
    assert [
        tuple(one.values()) for one in trainings(parse("sign none sign --seeds 2".split()))
    ] == [
        (task, spec, seed)
        for seed in (1, 2)
        for task in ("digits", "text")
        for spec in ("none", "sign")
    ]
    options = parse("--sync asp --gbit 1 10 --slow 1 --step-ms 0 --seeds 1 --turns".split())
    common = {"task": "digits", "seed": 1, "slow": 1, "turns": True, "step_ms": 0}
    assert _meetings.trainings(options) == [
        {**common, "spec": spec, "gbit": gbit} for gbit in (10, 1) for spec in ("bsp", "asp")
    ]
    assert _job.emulation({"gbit": 0.1}) == {"TERSUM_EMULATE": "100mbit,50us"}


def test_presets_are_the_default_and_all_adds_each_method_with_the_feedback_that_it_needs():
    dense, *presets = specs_of(parse([]))
    assert dense == "none" and "preset:lean" in presets
    assert all(spec.startswith("preset:") for spec in presets)
    every = set(specs_of(parse(["--all", "qint:bits=3"])))
    assert every > {*presets, "qint:bits=3", "topk", "topk+ef", "bf16"} and "bf16+ef" not in every


def test_saved_results_are_used_again_but_only_those_that_are_asked_for(tmp_path):
    options = parse(["sign", "--tasks", "text", "--seeds", "1", "--output", str(tmp_path)])
    settings = {"version": tersum.__version__, "ranks": 4, "steps": None}
    settings["cores"] = os.cpu_count()
    runs = [run(spec, seed, [1]) for seed in (1, 2) for spec in ("none", "sign", "bf16")]
    (tmp_path / "results.json").write_text(json.dumps({"settings": settings, "runs": runs}))
    assert _job.run_all(options, trainings(options)) == {"settings": settings, "runs": runs[:2]}


def test_progress_counts_on_from_the_finished_trainings(capsys):
    bar, one = Bar(2, 4), {"task": "text", "spec": "sign", "seed": 7}
    bar.finish(one, "good")
    bar.expect(3)
    bar.finish(one, "bad")
    assert capsys.readouterr().err.splitlines() == [
        "3/4  text, sign, seed 7  good",
        "4/6  text, sign, seed 7  bad",
    ]


def run(spec, seed, curve, **others):
    progress = [[100 * number, loss] for number, loss in enumerate(curve, 1)]
    numbers = {"step_ms": 9, "compute_ms": 4, "exchange_ms": 6, "sent_bytes": 1.25e6, **others}
    return {"task": "text", "spec": spec, "seed": seed, "progress": progress, **numbers}


def summary_of(*runs):
    return _summary.Summary("text", {"settings": {"ranks": 4, "cores": 2}, "runs": runs})


def test_a_text_is_learned_as_well_as_dense_within_one_percent_of_the_loss():
    summary = summary_of(
        run("none", 1, [3, 2]),
        run("none", 2, [5, 4], compute_ms=400),
        run("near", 1, [2.02, 2.3], sent_bytes=1e5, exchange_ms=0, step_ms=6),
        run("near", 2, [4.05, 4], sent_bytes=1.5e5, exchange_ms=2, step_ms=8),
        run("far", 1, [2.03, 2.03]),
        run("none", 1, [9, 9], task="digits"),
    )
    assert [" | ".join(cells) for cells in summary.table()[1]] == [
        "`none` | 3.000 ± 1 | +0.0 % | 200 | 1,250 kB | 9 ms | 22 s | 4 s | 2.2 s | 2.08 s"
        " | 2.02 s",
        "`near` | 3.150 ± 0.85 | +5.0 % | 150 | 125 kB | 7 ms | 2.25 s | 0.9 s | 0.765 s | 0.756 s"
        " | 0.751 s",
        "`far` | 2.030 | -32.3 % | – | 1,250 kB | 9 ms | – | – | – | – | –",
    ]
    assert summary.rows[0].curve == [(100, 4), (200, 3)]
    assert "(4.0 ms)" in summary.how() and "4 ranks share 2 " in " ".join(summary.how().split())


def test_a_plot_has_dense_and_the_nine_fastest():
    others = [run(str(size), 1, [2], sent_bytes=1e4 * size) for size in range(12, 0, -1)]
    best = summary_of(run("none", 1, [2]), *others).best()
    assert [row.spec for row in best] == ["none", *"123456789"]


def test_ways_to_synchronize_are_compared_at_equal_pace_and_on_the_fastest_network():
    def meeting(spec, gbit, slow, pace):
        progress = [[slow / gbit, 7], [2 * slow / gbit, 6], [99, 5 if spec == "bsp" else slow]]
        fixed = {"turns": True, "step_ms": 20, "late": 0.25, "sent_bytes": 1500 * slow}
        return dict(fixed, spec=spec, gbit=gbit, slow=slow, pace=pace, progress=progress)

    paces = {(1, 1): 10, (1, 3): 10, (10, 1): 80, (10, 3): 20}
    runs = [meeting(spec, *case, pace) for spec in ("bsp", "asp") for case, pace in paces.items()]
    results = {"settings": {"ranks": 4, "cores": 2}, "runs": runs}
    summary = _meetings.Summary(results)
    titles, rows = summary.table()
    assert titles[5:7] == ["10 Gbit/s", "1 Gbit/s, one rank in turn 3 x slower"]
    assert rows[1] == ["`asp`", "99.00 %", "1.5 kB", "25 %", "2 s", "0.2 s", "6 s", "0.6 s"]
    assert "25.0 % of the steps" in summary.how()
    assert len(_meetings.Summary({**results, "runs": runs[::2]}).table()[0]) == 6
    with pytest.raises(_job.Failure, match="bsp has failed"):
        _meetings.Summary({**results, "runs": runs[4:]})


def test_numbers_and_marks_are_written_for_readers():
    sizes = 1023, 1024, 1536, 2**20, 2**31
    assert list(map(_charts.size_name, sizes)) == ["1023", "1K", "1.5K", "1M", "2G"]
    assert list(map(_charts.number_name, (0.01234, 12.34, 1234.4))) == ["0.0123", "12.3", "1234"]
    assert _page._row(["`a` < `b`", "**c**"], "td") == (
        "<tr><td><code>a</code> &lt; <code>b</code></td><td><b>c</b></td></tr>"
    )


def test_the_learning_rate_rises_for_a_quarter_and_suits_the_method():
    rates = [_rank.rate(step, 100) for step in (0, 24, 25, 70, 100)]
    assert rates == pytest.approx([0.04, 1, 1, 0.4, 0])
    divisors = {"diloco": 4, "streaming-diloco:steps=8": 4, "diloco:outer=sgd": 1, "sign+ef": 1}
    for spec, divisor in {**divisors, "signsgd": 500, "wangni": 5}.items():
        assert _tasks.learning_rate(1, spec) == 1 / divisor, spec
    methods = "asp", "adpsgd", "ssp:staleness=3,delay=2", "ssp:delay=0", "ssp", "bsp"
    assert [bool(_pace.OWN_PACE.match(one)) for one in methods] == [True] * 3 + [False] * 3


def test_the_ranks_share_out_the_digits():
    task = _tasks.Digits()

    def reads_sevens(images, score=1.0):
        return score * torch.eye(10)[7].expand(len(images), 10)

    wrong, counts = zip(*(task.test(reads_sevens, rank, 3) for rank in range(3)))
    assert sum(wrong) == 100 * (task.test_labels != 7).sum()
    assert sum(counts) == len(task.test_labels)
    assert math.isnan(task.test(lambda images: reads_sevens(images, math.inf), 0, 3)[0])
    task.labels = torch.arange(64)
    epochs = [task.samples(1, rank, 2) for rank in range(2)]
    assert sorted(i for one in epochs * 2 for i in next(one)[1].tolist()) == list(range(64))


def test_the_text_model_predicts_the_next_letter_of_unseen_text_from_earlier_ones():
    inputs, targets = text.batch_of(torch.arange(70), 5)
    assert inputs.shape == (5, 64) and torch.equal(targets, inputs + 1)
    task = _tasks.Text()
    assert torch.equal(torch.cat([task.train, task.rest]), text.read_text()[0])
    assert len(task.train) / len(task.rest) == pytest.approx(19, abs=0.01)
    assert not torch.equal(*(next(task.samples(1, rank, 2))[0] for rank in range(2)))
    total, count = task.test(lambda letters: torch.zeros(*letters.shape, task.letters), 1, 4)
    assert count == 32 and total == pytest.approx(32 * math.log(task.letters))
    first, second = text.Model(5, width=8)(torch.tensor([[1, 2, 3], [1, 2, 4]]))
    assert torch.allclose(first[:2], second[:2], atol=1e-6) and not first[2].equal(second[2])
