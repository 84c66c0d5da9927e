"""Which trainings the language task makes, and what it says about their results. None is run."""

import csv
import json
import math

import pytest
from tersum.compare import _charts, _page, _summary, main, parse, registry
from tersum.compare._job import Failure
from tersum.compare.language._folder import Folder
from tersum.compare.language._methods import (
    DENSE_ADAMW,
    DENSE_MUON,
    MOST_RATES,
    Method,
    Names,
    Plan,
    Request,
    Training,
)
from tersum.compare.language._report import Report

NAMES = Names(registry())
SETTINGS = {"model": "small", "data": "a text", "device": "cpu", "steps": 200}
HUNDREDTH = NAMES.request("muon/preset:hundredth").method


def run(method, curve, seed=1, rate=0.008, ranks=4, sent=1e6, **others):
    return {
        **Training(method, ranks, seed, rate).fields(),
        "progress": [[100 * (i + 1), loss] for i, loss in enumerate(curve)],
        "validation": curve[-1],
        **{"step_ms": 10, "link_bytes": sent, "payload_bytes": sent - 5000},
        **{"host_bytes": 3e6, "device_bytes": 0, "parameters": 1000},
        **others,
    }


@pytest.mark.parametrize(
    "text, optimizer, kind, spec, rates",
    [
        ("muon", "muon", "compressor", "none", []),
        ("preset:small@1e-3,0.002", "adamw", "compressor", "preset:small", [0.001, 0.002]),
        ("topk:ratio=0.1|qint+ef", "adamw", "compressor", "topk:ratio=0.1|qint+ef", []),
        ("muon/diloco:steps=5|qint+ef", "muon", "sync", "diloco:steps=5|qint+ef", []),
        ("muon/preset:thousandth", "muon", "sync", "preset:thousandth", []),
        ("demo/k=8,update=sign@2", "demo", "optimizer", 'DeMo(k=8, update="sign")', [2]),
    ],
)
def test_a_spec_names_optimizer_method_and_rates(text, optimizer, kind, spec, rates):
    method, given = NAMES.request(text)
    assert (*method[:2], NAMES.spec(method), list(given)) == (optimizer, kind, spec, rates)


def test_results_are_kept_under_the_values_of_a_preset():
    assert HUNDREDTH.spec.startswith("muloco:")
    assert NAMES.request(f"muon/{HUNDREDTH.spec}").method == HUNDREDTH


@pytest.mark.parametrize(
    "arguments, words",
    [
        ("--tasks text --model large", "are for --tasks language"),
        ("--tasks language text", "run the other tasks separately"),
        ("--tasks language --sync local", "leave out --sync"),
        ("--tasks language -n 1", "at least 2"),
        ("--tasks language -n 0", "at least 1"),
        ("--tasks language --model huge", "expected small, large, or a Python file"),
        ("--tasks language --data absent.txt", "no such file"),
        ("sgd/bf16 --tasks language", "the optimizers are adamw, muon, demo"),
        ("bf16@fast --tasks language", "positive learning rates"),
        ("bf16@0 --tasks language", "positive learning rates"),
        ("demo/q=1 --tasks language", "DeMo takes k, beta"),
        ("muon/preset:hundreth --tasks language", "preset:hundredth"),
        ("qint:bitz=4 --tasks language", "bits"),
        ("asp --tasks language", "is asynchronous"),
    ],
)
def test_wrong_options_are_refused_with_a_remedy(arguments, words, tmp_path, capsys):
    with pytest.raises(SystemExit) as end:
        main([*arguments.split(), "--output", str(tmp_path)])
    assert words in capsys.readouterr().err + str(end.value)


def test_the_other_tasks_keep_their_defaults():
    assert (parse([]).tasks, parse([]).ranks) == (["digits", "text"], 4)


def trained(plan, loss_of_rate, runs=()):
    runs, earlier = list(runs), len(runs)
    while one := next(plan.missing(runs), None):
        runs.append(run(one.method, [loss_of_rate(one.rate)], one.seed, one.rate, one.ranks))
    return runs, [(one["seed"], one["rate"]) for one in runs[earlier:]]


def test_a_search_ends_between_two_worse_rates_and_further_seeds_take_the_best():
    plan = Plan([Request(DENSE_MUON, [])], ranks=4, seeds=2, first_rate=1)
    runs, order = trained(plan, lambda rate: abs(math.log(rate / 4)))
    assert order == [(1, 1), (1, 2), (1, 4), (1, 8), (2, 4)]
    _, order = trained(plan._replace(ranks=8, seeds=1), lambda rate: abs(math.log(rate / 2)), runs)
    assert order == [(1, 4), (1, 8), (1, 2), (1, 1)]


def test_a_search_goes_down_from_rates_that_diverge_but_not_for_ever():
    plan = Plan([Request(DENSE_MUON, [])], ranks=4, seeds=1, first_rate=8)
    _, order = trained(plan, lambda rate: None if rate > 2 else 1 / rate)
    assert [rate for _, rate in order] == [8, 4, 2, 1]
    assert len(trained(plan, lambda rate: None)[1]) == MOST_RATES


def test_given_rates_are_the_only_ones():
    plan = Plan([Request(DENSE_MUON, [3, 5])], ranks=4, seeds=2, first_rate=1)
    assert trained(plan, lambda rate: 1 / rate)[1] == [(1, 3), (1, 5), (2, 5)]


RUNS = [
    run(DENSE_ADAMW, [3, 2]),
    run(DENSE_ADAMW, [3, 2.2], seed=2),
    run(DENSE_MUON, [1.62, 1.6]),
    run(HUNDREDTH, [2.01, 1.7], sent=1e4),
    run(HUNDREDTH, [1, 1], rate=0.004, sent=1e4, validation=1.8),
    run(HUNDREDTH, [None], rate=0.016, sent=1e4),
    run(Method("adamw", "compressor", "topk:ratio=0.1,block=8"), [4, 3], sent=2e4),
    run(Method("adamw", "compressor", "sign"), [None], sent=4e4),
    {**Training(Method("adamw", "sync", "typo"), 4, 1, 1).fields(), "error": "no method 'typo'"},
]


def test_the_table_holds_each_method_against_both_baselines_of_the_same_seeds():
    text = _summary.markdown([Report(RUNS, SETTINGS, NAMES, [0.1, 1])])
    for line in (
        "| dense | AdamW | 4 | 2 | 0.008† | 2.100 ± 0.100 | +0.0 % | +25.0 % | 1000 kB | 1× | 1× "
        "| 3 MB | 10 ms | 18 s | 3.6 s |",
        "| `preset:hundredth` | Muon | 4 | 1 | 0.008 | 1.700 | -15.0 % | +6.2 % | 10 kB | 100× "
        "| 199× | 3 MB | 10 ms | 1.08 s | 1.01 s |",
        "| +50.0 % | +87.5 % | 20 kB | 50× | 66.3× | 3 MB | 10 ms | – | – |",
        "| `sign` | AdamW | 4 | diverges |",
        "no method 'typo'",
    ):
        assert line in text


def test_the_evidence_has_the_dense_loss_of_the_same_optimizer():
    rows = list(csv.reader(Report(RUNS, SETTINGS, NAMES, [1]).evidence().splitlines()))
    assert sorted(" ".join(row) for row in rows[1:]) == [
        "adamw compressor none 4 2 200 2.1000 2.1000 2.1000 200 1.00",
        "adamw compressor sign 4 1 200 inf 2.0000 2.0000  25.00",
        "adamw compressor topk:ratio=0.1,block=8 4 1 200 3.0000 2.0000 2.0000  50.00",
        "muon compressor none 4 1 200 1.6000 1.6000 2.0000 100 1.00",
        "muon sync preset:hundredth 4 1 200 1.7000 1.6000 2.0000  100.00",
    ]
    assert {len(row) for row in rows} == {11}


@pytest.mark.long
@pytest.mark.skipif(not _charts.can_draw(), reason="needs matplotlib")
def test_the_plot_shows_both_baselines():
    page = _page.page([Report(RUNS, SETTINGS, NAMES, [1])])
    assert page.count("<svg") == 1 and "dense Muon" in page and "dense AdamW" in page


def test_without_a_baseline_there_is_nothing_to_compare():
    with pytest.raises(Failure, match="dense Muon on 4 ranks: diverges"):
        Report([run(DENSE_ADAMW, [2]), run(DENSE_MUON, [None])], SETTINGS, NAMES, [1])


def test_a_folder_keeps_other_settings_and_survives_a_line_that_was_cut_off(tmp_path):
    short, long = Folder(tmp_path, {"steps": 1}), Folder(tmp_path, {"steps": 2})
    with short.locked():
        short.add(RUNS[0])
        with pytest.raises(Failure, match="another comparison is running"), long.locked():
            pass
    with (tmp_path / "runs.jsonl").open("a") as file:
        file.write(json.dumps(RUNS[1])[:50])
    long.add(RUNS[2])
    assert [one["optimizer"] for one in (*short.runs(), *long.runs())] == ["adamw", "muon"]
