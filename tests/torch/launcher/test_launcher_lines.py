"""The figures and words in the launcher's lines: at the start, after ten steps, and at exit."""

import collections
import dataclasses
import sys
from types import SimpleNamespace

import pytest
from tersum.torch import _link
from tersum.torch._attach import Options, Policy, policy, records
from tersum.torch._attach.estimates.choices import Choices, Facts
from tersum.torch._attach.estimates.plans import Findings, Plan
from tersum.torch._attach.lines import ending, link_use, report, steps
from tersum.torch._attach.records import Record
from tersum.torch._attach.sizes import GradientSizes, WeightSizes
from tersum.torch._attach.states import State
from tersum.torch._frameworks.ddp import attach as ddp
from tersum.torch._trial import CHANGED, GATHER, REDUCE, UNCHANGED, Result
from torch import nn, optim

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
        (plan("bf16"), {}, "uncompressed, because they are bf16 already"),
        (plan(LEAN, result=None), {}, "compressed, lossy"),
        (plan(LEAN, small_elements=1500), {}, "uncompressed, because all their messages are small"),
        (
            plan("fp16", "none", "local"),
            {},
            "compressed, lossy; micro-batches are summed in each host",
        ),
        (
            plan("none"),
            {"*": LEAN},
            "lossy where the compressor or a rule is. The trial ignores the rules",
        ),
    ],
)
def test_the_line_on_gradients_says_whether_they_lose_anything(given, rules, words):
    options = dataclasses.replace(OPTIONS, rules=rules)
    assert report._gradients(options, given) == f"gradients of 1,500 parameters: {words}"


def test_the_line_on_weights_says_where_their_last_values_lie():
    changes = "only their changes, lossless; their last values take 3.0 kB {} each host"
    for spec, on_gpus, words in [
        ("none", True, "uncompressed"),
        ("qint:bits=8", True, "qint:bits=8, lossy"),
        ("delta", False, changes.format("on")),
        ("delta", True, changes.format("pinned on")),
        ("delta:share=gpu", True, changes.format("on the GPUs of")),
    ]:
        assert report._weights_line(plan(LEAN, spec, on_gpus=on_gpus)) == [f"weights: {words}"]
    assert report._weights_line(plan(LEAN, weights=None)) == []


def test_a_compressor_that_saves_no_time_gets_a_warning():
    took = "the trial agreed with NCCL, and Tersum took {} % of its time (measured {})"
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
        "weights: only their changes, lossless; their last values take 3.0 kB on each host",
        "the trial agreed with NCCL, and Tersum took 80 % of its time (measured with 1.00 MB)",
        "a note",
        "with this alone, the results are bitwise identical to those without TERSUM_AUTO. "
        "Unset it to turn Tersum off",
    ]


def test_long_lines_are_broken_but_not_the_variables_to_copy(capsys):
    word, repeat = "a-" * 35 + "b", "To turn Tersum off, unset TERSUM_AUTO. Or add these:"
    report.say(f"{word} {word}\n{repeat} {word} {word}")
    expected = f"tersum: {word}\ntersum:     {word}\ntersum:   {repeat} {word} {word}\n"
    assert capsys.readouterr().err == expected


@pytest.mark.parametrize(
    ("sent", "broadcast", "steps_and_else", "cause"),
    [
        (20_000, 0, (60.0, 30.0), ""),
        (40_000, 0, (90.0, 0.0), ""),
        (10_000, 7400, (30.0, 60.0), "all else outweighs the steps"),
        (10_000, 7500, (30.0, 60.0), "30.0 kB of that were the weights that DDP has broadcast"),
        (10_000, 19_600, (30.0, 60.0), "all else outweighs the steps"),
    ],
)
def test_the_hosts_bytes_are_split_by_cause(monkeypatch, sent, broadcast, steps_and_else, cause):
    kernel = collections.Counter(a=5000, b=1000, other=7)
    monkeypatch.setattr(_link, "sent_by_interface", kernel.copy)
    use, module = link_use.LinkUse(), nn.Linear(broadcast or 1, 1, device="meta")
    use.start_counting()
    counted = 0
    for rank in 0, 1:
        group = SimpleNamespace(rank=lambda rank=rank: rank)
        model = SimpleNamespace(process_group=group, module=module, parameters_to_ignore={"bias"})
        counted += ddp._broadcast_bytes(model)
    use.begin(RESULT._replace(interfaces=("a",), sent=4000), 3, 1e9)
    use.begin(RESULT._replace(interfaces=("b",), sent=6000), 1, 1e9)
    kernel.update(a=70_000, b=30_000, other=10**6)
    first, *causes = use.lines(3 * sent, counted)
    words = "{} kB for the steps, 10.0 kB for the trial, and {} kB for all else"
    assert first == f"its host sent 100.0 kB over a and b: {words.format(*steps_and_else)}"
    assert [one.partition(":")[0] for one in causes] == [cause] * bool(cause)


class Handle:
    """Stands in for a reducer with these counters."""

    _counters = None

    def __init__(self, **counters):
        self.statistics = lambda: counters


def test_gradients_and_weights_take_the_backends_time_for_each():
    handle, rates = Handle(link_dense_bytes=100, dense_bytes=700), {REDUCE: 3, GATHER: 5}
    assert steps._plain_seconds(handle, plan(hosts=1).findings.facts, rates) == 2100
    handle._counters = SimpleNamespace(link_dense_weight_bytes=40)
    assert steps._plain_seconds(handle, plan(hook_factor=0.5).findings.facts, rates) == 90 + 200


class Engine:
    """Stands in for a DeepSpeed engine that has resumed."""

    global_steps = 7


NOT_COMPUTING = ", not counting the computing"
FUTILE = "Tersum saves under 5 % of a step here: run without it"


@pytest.mark.parametrize(
    ("count", "size", "words"),
    [
        (12, 5000, "after 10 steps: 6.5 s a step. # 10 s"),
        (12, 400, f"after 10 steps: 6.5 s a step. # 800 ms{NOT_COMPUTING}"),
        (12, 150, f"after 10 steps: 6.5 s a step. # 300 ms{NOT_COMPUTING}"),
        (4, 5000, "after 4 steps: 3.5 s a step. # 10 s"),
        (3, 5000, ""),
    ],
)
def test_the_median_step_leaves_out_the_first_two(monkeypatch, capsys, count, size, words):
    """Step n takes n seconds and has two micro-batches."""
    clock, module = SimpleNamespace(now=0), SimpleNamespace(DeepSpeedEngine=Engine)
    monkeypatch.setattr(steps, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    monkeypatch.setitem(sys.modules, "deepspeed.runtime.engine", module)
    followed, engine, other, handle = steps.Steps(), Engine(), Engine(), Handle(link_dense_bytes=0)
    for model in engine, other:
        followed.watch(model, [])
    followed.stop(other)
    followed.counted[handle] = plan(LEAN)
    for step in range(count + 1):
        clock.now += step
        handle.statistics()["link_dense_bytes"] += size
        engine.global_steps += step > 0
        for model in engine, other, engine:
            followed.before_forward(model)
    assert followed.finish() == FUTILE * (size == 150)
    words = words.replace("#", "Without Tersum its bytes alone would take")
    assert capsys.readouterr().err == f"tersum: {words}\n" * bool(words)


def test_the_last_step_of_a_short_job_counts(capsys):
    followed, model, handle = steps.Steps(), nn.Linear(1, 1), Handle(link_dense_bytes=0)
    followed.watch(model, [optimizer := optim.SGD(model.parameters())])
    followed.counted[handle] = plan(LEAN)
    for _ in range(6):
        followed.before_forward(model)
        optimizer.step()
    followed.finish()
    assert "after 6 steps" in capsys.readouterr().err


@pytest.fixture
def summary(monkeypatch, capsys):
    """Returns a function that gives the lines at exit for models with these counters."""
    monkeypatch.setattr(records, "every", [])
    for name, value in {"steps": steps.Steps(), "link_use": link_use.LinkUse()}.items():
        monkeypatch.setattr(ending, name, value)

    def lines(*handles):
        for handle in handles:
            records.every.append(Record("Net", State.TAKEN, is_counted=True))
            ending._count(handle, "", records.every[-1].counters)
        ending._report(3, 10, 2.5)
        return [
            line.removeprefix("tersum:").strip() for line in capsys.readouterr().err.splitlines()
        ]

    return lines


def test_the_last_line_adds_up_the_models_of_one_host(summary):
    for name, fetched in ("Tanh", 1000), ("Tanh", 500), ("ReLU", 0):
        counters = collections.Counter(fetched=fetched)
        records.every.append(Record(name, reason="why", counters=counters))
    handles = Handle(sent_bytes=1000, dense_bytes=5000), Handle(sent_bytes=2000, dense_bytes=3000)
    assert summary(*handles) == [
        "rank 3 sent 3.0 kB in place of 8.0 kB (37.5 %) for 2 models, "
        "and waited 2.5 of 10.0 s for it",
        "it fetched 1.5 kB for checkpoints",
        "not counted: Tanh (why); ReLU (why)",
    ]


@pytest.mark.parametrize(
    ("weights", "mode", "is_advised"),
    [(600, "BY_HAND", True), (500, "BY_HAND", False), (600, "AUTO", False)],
)
def test_delta_is_advised_if_weights_are_most_of_the_bytes_between_hosts(
    monkeypatch, summary, weights, mode, is_advised
):
    monkeypatch.setattr(policy, "launched", Policy(OPTIONS, True, chooses=mode == "AUTO"))
    records.every.append(Record("Net", counters=collections.Counter(link_weight_bytes=weights)))
    handle = Handle(sent_bytes=7000, dense_bytes=9000, link_sent_bytes=1000, link_dense_bytes=4000)
    first, _, *advice = summary(handle)
    assert first.startswith("rank 3 sent 1.0 kB in place of 4.0 kB (25.0 %) between hosts, and")
    words = "0.6 kB were weights: TERSUM_TORCH_WEIGHTS=delta sends only their changes"
    assert advice == [words] * is_advised
