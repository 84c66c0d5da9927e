"""The figures and words in the launcher's messages at the start and at exit."""

import collections
import dataclasses
from types import SimpleNamespace

import pytest
from tersum.torch import _link
from tersum.torch._attach import Options, records
from tersum.torch._attach.estimates.choices import Choices, Facts
from tersum.torch._attach.estimates.plans import Findings, Plan
from tersum.torch._attach.lines import ending, link_use, report
from tersum.torch._attach.records import Record
from tersum.torch._attach.sizes import GradientSizes, WeightSizes
from tersum.torch._attach.states import State
from tersum.torch._trial import CHANGED, GATHER, REDUCE, UNCHANGED, Result

pytestmark = pytest.mark.long(variants=True)

LEAN, EXACT = "preset:lean", "lossless"
OPTIONS = Options(LEAN, {}, "", False, "")
GRADIENTS = GradientSizes(1500, 3000, True, False)
WEIGHTS = WeightSizes(3000, 3000, 2, 0, [], False)
SECONDS = {REDUCE: 3, GATHER: 1, "none": 3, LEAN: 1, CHANGED: 0.2, UNCHANGED: 0}
ERRORS = {"none": 0.003, LEAN: 0.1, EXACT: 0.003, "bf16+lossless": 0.004, "bf16": 0.003}
BITS = {LEAN: 4.27, EXACT: 11.2, "bf16+lossless": 11.2, "bf16": 16}
RESULT = Result(SECONDS, ERRORS, BITS, {REDUCE: 2e-3, GATHER: 1e-3}, 0, "NCCL", ("a", "b"), 10**6)


def plan(*chosen, result=RESULT, hosts=2, weights=WEIGHTS, **gradients):
    facts = Facts(hosts, 4, GRADIENTS._replace(**gradients), weights, 1, 2, seconds=SECONDS)
    findings = Findings(facts, result, hosts, 125e7)
    return Plan(findings, Choices(*chosen, *["none"] * (3 - len(chosen))))


@pytest.mark.parametrize(
    ("given", "rules", "words"),
    [
        (plan("none"), {}, "uncompressed, lossless"),
        (plan(LEAN), {}, "4.3 bits each, lossy"),
        (plan(EXACT), {}, "11 bits each, lossless"),
        (plan("bf16+lossless"), {}, "11 bits each, lossy"),
        (plan("bf16", dtype="float32"), {}, "16 bits each, lossy"),
        (plan("bf16", dtypes=["bfloat16"]), {}, "uncompressed, because they are bf16 already"),
        (plan("bf16", dtypes=["bfloat16", "float32"]), {}, "16 bits each, lossy"),
        (plan(LEAN, dtypes=["float32", "float64"]), {}, "4.3 bits each except for float64, lossy"),
        (
            plan(LEAN, result=None, dtypes=["float32", "float64"]),
            {},
            "compressed except for float64, lossy",
        ),
        (
            plan(LEAN, small_elements=1500, dtypes=["float64"]),
            {},
            "uncompressed, because float64 cannot be compressed",
        ),
        (
            plan(LEAN, small_elements=1500, dtypes=["float32", "float64"]),
            {},
            "uncompressed, because float64 cannot be compressed, and the others are too small",
        ),
        (plan(LEAN, result=None), {}, "compressed, lossy"),
        (
            plan(LEAN, small_elements=1500),
            {},
            "uncompressed, because they are too small to compress",
        ),
        (
            plan("fp16", "none", "local"),
            {},
            "compressed, lossy; micro-batches accumulate on each host",
        ),
        (
            plan("none"),
            {"*": LEAN},
            "lossy if their compressor or rule is lossy. The trial ignores the rules",
        ),
    ],
)
def test_the_line_on_gradients_says_whether_they_lose_anything(given, rules, words):
    options = dataclasses.replace(OPTIONS, rules=rules)
    assert report._gradients(options, given) == f"gradients of 1,500 parameters: {words}"


def test_the_line_on_weights_says_where_their_last_values_lie():
    changes = "delta-encoded (lossless), 3.0 kB cache per host{}"
    for spec, on_gpus, words in [
        ("none", True, "uncompressed"),
        ("qint:bits=8", True, "qint:bits=8 (lossy)"),
        ("delta", False, changes.format("")),
        ("delta", True, changes.format(" in pinned memory")),
        ("delta:share=gpu", True, changes.format(" in GPU memory")),
    ]:
        lines = report._weights_line(plan(LEAN, spec, on_gpus=on_gpus))
        assert lines == [f"weight all-gather: {words}"]
    assert report._weights_line(plan(LEAN, weights=None)) == []


def test_a_compressor_that_saves_no_time_gets_a_warning():
    took = (
        "startup trial: results verified, and Tersum took {} % of NCCL's communication time "
        "(measured {})"
    )
    warning, whole = (
        "Warning: compression saves no time on this link",
        took.format(100, "with 1.00 MB"),
    )
    again = plan(LEAN, result=RESULT._replace(sent=0))
    assert report._trial_lines(again, False) == [took.format(50, "before")]
    assert report._trial_lines(plan("none"), False) == [whole, warning]
    assert report._trial_lines(plan("none"), True) == [whole]
    assert report._trial_lines(plan("none", result=None, hosts=1), True) == []
    assert report._trial_lines(plan(LEAN, result=None), False) == []


def test_a_model_whose_gradients_stay_with_the_backend_is_announced():
    given = plan("backend", "delta")._replace(notes=["a note"])
    assert report.line_on_state(Record("Tanh", State.ONLY_WEIGHTS, plan=given)).splitlines() == [
        "takes over only the weights of Tanh on 2 hosts (a, 10 Gbit/s)",
        "gradients: uncompressed, through NCCL",
        "weight all-gather: delta-encoded (lossless), 3.0 kB cache per host",
        "startup trial: results verified, and Tersum took 80 % of NCCL's communication time "
        "(measured with 1.00 MB)",
        "a note",
        "this model's results are bitwise identical to those without TERSUM_AUTO. "
        "Unset it to turn Tersum off",
    ]


def test_long_lines_are_broken_but_not_the_variables_to_copy(capsys):
    word, repeat = "a-" * 35 + "b", "To turn Tersum off, unset TERSUM_AUTO. Or add these:"
    report.say(f"{word} {word}\n{repeat} {word} {word}")
    expected = f"tersum: {word}\ntersum:     {word}\ntersum:   {repeat} {word} {word}\n"
    assert capsys.readouterr().err == expected


@pytest.mark.parametrize(("step_bytes", "other"), [(10_000, "15.0 kB"), (20_000, "")])
def test_other_traffic_is_named_if_it_outweighs_the_steps(monkeypatch, step_bytes, other):
    kernel, meter = collections.Counter(a=5000, b=1000, other=7), SimpleNamespace(count=2)
    monkeypatch.setattr(_link, "sent_by_interface", kernel.copy)
    monkeypatch.setattr(link_use, "meter", meter)
    use = link_use.LinkUse()
    use.begin(RESULT, 3, 1e9)
    use.sample(use)
    kernel.update(a=70_000, b=30_000, other=10**6)
    meter.count += 4
    notes = [note.partition(",")[0] for note in use.notes(step_bytes)]
    assert notes == [f"Other traffic takes {other} per step on a and b"] * bool(other)


def test_a_job_without_optimizer_steps_gets_the_totals_of_its_models(monkeypatch, capsys):
    monkeypatch.setattr(records, "every", [])
    monkeypatch.setattr(ending, "_schedule", [SimpleNamespace(finish=lambda: False)])
    for name, fetched in ("Tanh", 1000), ("Tanh", 500), ("ReLU", 0):
        counters = collections.Counter(fetched=fetched)
        records.every.append(Record(name, reason="why", counters=counters))
    for sent, dense in (1000, 5000), (2000, 3000):
        counters = collections.Counter(link_sent_bytes=sent, link_dense_bytes=dense, sent_bytes=9)
        records.every.append(Record("Net", State.TAKEN, is_counted=True, counters=counters))
    ending._report(3)
    assert capsys.readouterr().err.splitlines() == [
        "tersum: in total, rank 3 sent 3.0 kB instead of 8.0 kB (37.5 %) for 2 models "
        "between hosts",
        "tersum:   rank 3 fetched 1.5 kB for checkpoints",
        "tersum:   not counted: Tersum's byte counts exclude the traffic of Tanh (why); ReLU (why)",
    ]
