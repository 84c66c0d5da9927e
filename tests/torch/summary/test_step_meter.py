"""The step meter and the summary's text, with a clock that the test sets."""

import concurrent.futures
import dataclasses
from types import SimpleNamespace

import pytest
from tersum import _steps, _summary
from tersum._steps import Job, Phase, Summary, Traffic
from tersum.torch._attach import records
from tersum.torch._attach.lines.summary import _main_record

pytestmark = pytest.mark.everyday

JOB = Job("auto", "FSDP2", "preset:lean", "delta")


class LaggingClock(_steps.Clock):
    """Stamps carry the time `now`, and can be read once `reached` has passed it."""

    now, reached = 1.0, 1e6

    def stamp(self, phase):
        return self.now

    def time_of(self, stamp):
        return stamp if stamp <= self.reached else None


@pytest.fixture
def job(monkeypatch):
    """Returns a meter that follows a model, its clock and counts, and the steps that it reports."""
    meter, clock, counts, reported = _steps.Meter(), LaggingClock(), {}, []

    def call(name, *arguments):
        if name == "step_report":
            step = arguments[0]._obj
            spans = [(span.phase, span.begin, span.end) for span in step.spans[: step.span_count]]
            reported.append((step.begin, step.end, spans, step.traffic))

    monkeypatch.setattr(_steps, "call", call)
    meter.follow(counts.copy, JOB, 0, clock)
    return meter, clock, counts, reported


def test_a_step_has_its_phases_waits_and_bytes_once_the_stream_has_passed_it(job):
    meter, clock, counts, reported = job
    clock.reached = 5
    for clock.now, phase in (2, Phase.FORWARD), (3, Phase.BACKWARD):
        meter.enter(phase)
    with pytest.raises(KeyError), meter.waiting(), meter.waiting():
        clock.now = 5
        raise KeyError
    meter.enter(Phase.OPTIMIZER)
    counts.update(passes=1, sent_bytes=70)
    clock.now = 6
    meter.note_update(1)
    assert meter.count == 1 and not reported
    clock.reached = 6
    meter.read_clock()
    ((begin, end, spans, traffic),) = reported
    assert (begin, end, traffic.sent_bytes, traffic.sent_micro_batches) == (1, 6, 70, 1)
    assert spans == [
        (Phase.INPUT, 1, 2),
        (Phase.FORWARD, 2, 3),
        (Phase.WAIT, 3, 5),
        (Phase.BACKWARD, 3, 5),
        (Phase.OPTIMIZER, 5, 6),
    ]


@pytest.mark.parametrize(
    ("loop", "steps", "micro_batches"),
    [
        ("bbb1" * 4, 4, 3),
        ("b12" * 4, 4, 1),  # Muon beside AdamW
        ("b1b2" * 4, 4, 1),  # a GAN
        ("bb1b2" * 4, 4, 2),
        ("1" + "b111" * 4, 4, 1),  # an update that only creates state, and ZeRO's subgroups
        ("b1" * 2 + "b2" * 4, 5, 1),  # a second stage with a new optimizer
    ],
)
def test_steps_are_counted_once_whatever_the_optimizers(job, loop, steps, micro_batches):
    meter = job[0]
    for letter in loop:
        meter.enter(Phase.BACKWARD) if letter == "b" else meter.note_update(int(letter))
    assert meter.count == steps and job[3][-1][3].micro_batches == micro_batches


def test_only_the_outermost_data_loader_of_the_main_thread_is_timed(job):
    meter, clock, _, reported = job

    def fetch(seconds):
        clock.now += seconds
        return "batch"

    assert meter.load(meter.load, fetch, 2) == "batch"
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        assert pool.submit(meter.load, fetch, 4).result() == "batch"
    with pytest.raises(StopIteration):
        meter.load(next, iter(()))
    meter.enter(Phase.BACKWARD)
    meter.note_update(1)
    assert [span[1:] for span in reported[0][2] if span[0] == Phase.LOADER] == [(1, 3), (7, 7)]


def test_a_program_without_optimizer_steps_takes_bounded_memory(job, monkeypatch):
    monkeypatch.setattr(_steps, "_MAX_SPANS", 200)
    meter = job[0]
    for _ in range(2000):
        with meter.waiting():
            pass
    assert len(meter._spans) + len(meter._pending) < 500


SETUP = _summary.Setup(
    JOB,
    hosts=2,
    ranks=16,
    on_gpus=True,
    link="eth0 at 9.4 Gbit/s",
    backend="NCCL",
    backend_seconds=(7e-9, 7e-9),
    send_once="TERSUM_TORCH_ACCUMULATION=local",
)


def lines(verdict, slowest=-1, **changes):
    traffic = Traffic(4, 4, 9e9 / 8, 80e9 / 8, 1e9 / 8, 40e9 / 8)
    summary = Summary(0, 8, 1.8, 6.2, 0.1, 6.3, slowest, verdict.encode(), traffic)
    return _summary.lines(dataclasses.replace(SETUP, **changes), summary)


def test_the_summary_names_the_bottleneck_and_the_effect_of_its_advice(monkeypatch):
    monkeypatch.setattr(_steps.meter, "count", 200)
    assert lines("network-bound") == [
        "200 steps of 4 micro-batches with preset:lean, FSDP2 on 2 hosts x 8 GPUs, "
        "eth0 at 9.4 Gbit/s",
        "step time 8.1 s: compute 1.8 s, exposed communication 6.2 s, stragglers 100 ms",
        "each host sends 9.0 GB per step instead of 80.0 GB; estimated speedup over NCCL: 8.8x",
        "network-bound. All 4 micro-batches are sent; TERSUM_TORCH_ACCUMULATION=local would send "
        "3.0 GB",
    ]
    assert lines("compute-bound")[3:] == ["compute-bound. There is nothing to tune in Tersum"]
    assert "Rank 5 takes 100 ms longer" in lines("straggler", 5)[3]
    assert "The slowest rank varies" in lines("straggler")[3]


def test_an_uncompressed_job_states_its_bytes_once():
    summary = Summary(0, 8, 1.8, 6.2, 0.1, 6.3, -1, b"network-bound", Traffic(1, 1, 1e9, 1e9, 0, 0))
    assert _summary.lines(SETUP, summary)[2].startswith("each host sends 8.0 GB per step;")


def test_it_suggests_at_most_two_things():
    job = dataclasses.replace(JOB, compressor="none")
    found = lines("network-bound", job=job, compressor_variable="VARIABLE", weights_tip="{}")
    assert found[4:] == ["VARIABLE=preset:lean would send 2.1 GB"]


def test_the_backends_own_collectives_do_not_pass_for_compute():
    found = lines("compute-bound", untimed_seconds=5)
    assert "(including waits for NCCL)" in found[1] and found[3].startswith("network-bound")


@pytest.mark.parametrize("is_alive", [True, False])
def test_the_summary_describes_the_trained_model_beside_a_larger_frozen_one(monkeypatch, is_alive):
    def record(name, size, **fields):
        facts = SimpleNamespace(gradients=SimpleNamespace(size=size))
        plan = SimpleNamespace(findings=SimpleNamespace(facts=facts))
        return records.Record(name, plan=plan, ranks=2, **fields)

    student, teacher = record("student", 10, is_trained=True), record("teacher", 100)
    monkeypatch.setattr(records, "every", [teacher, student])
    monkeypatch.setattr(records, "living", dict(enumerate([teacher] + [student] * is_alive)))
    assert _main_record() is student
