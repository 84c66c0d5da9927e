"""The differential test finds what it is meant to find."""

import dataclasses
import signal

import pytest

from . import runner
from .planted import FAULTS, Deferring, Forgetful, Planted, Unfollowing
from .program import ENTRIES, Program, compose

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


def verdicts(faults, ranks, limit=60):
    programs = [Program(FAULTS.index(f), "backend", ranks=ranks, compressor=None) for f in faults]
    outcomes = runner.run(programs, limit=limit, products={"backend": Planted})
    return {FAULTS[outcome.program.seed]: outcome.verdict for outcome in outcomes}


def test_two_ranks_must_have_the_bits_of_the_reference():
    expected = {"none": "equal", "bit": "wrong", "refusal": "refused", "late": "late"}
    assert verdicts(expected, ranks=2) == expected


def test_the_tolerance_of_three_ranks_finds_half_a_percent_of_one_gradient():
    expected = {"none": "equal", "bit": "equal", "gradient": "wrong", "replica": "wrong"}
    assert verdicts(expected, ranks=3) == expected


def test_new_ranks_go_on_after_a_crash():
    expected = {"error": "crash", "death": "crash", "none": "equal"}
    assert verdicts(expected, ranks=2) == expected


@pytest.mark.parametrize(("is_plain", "verdict"), [(True, "invalid"), (False, "crash")])
def test_a_death_in_the_reference_counts_if_tersum_has_run_before(is_plain, verdict):
    records = [{"stage": "reference", "is_plain": is_plain}] * 2
    assert runner._verdict(records, [0, -signal.SIGABRT], ["", ""])[0] == verdict


def test_a_rank_that_hangs_is_found():
    assert verdicts(["hang"], ranks=2, limit=10) == {"hang": "hang"}


def test_each_reference_differs_from_training_alone():
    programs = [Program(0, entry) for entry in ENTRIES if entry != "fsdp"]
    outcomes = runner.run(programs, limit=60, products=dict.fromkeys(ENTRIES, Forgetful))
    assert [outcome.verdict for outcome in outcomes] == ["wrong"] * len(programs)


def test_residuals_that_ignore_clipping_or_a_scaler_are_found():
    habits = [{}, {"clip": "norm", "spike": True}, {"scaler": "finite"}]
    programs = [Program(0, "lossy", compressor="topk:ratio=0.1+ef", **one) for one in habits]
    outcomes = runner.run(programs, limit=60, products={"lossy": Unfollowing})
    assert [outcome.verdict for outcome in outcomes] == ["equal", "wrong", "wrong"]


def test_uses_of_gradients_between_micro_batches_find_a_deferred_reduction():
    uses = [None, "read", "scale", "clip", "clear", "zero"]
    habits = {"sharded": True, "fsdp": 2, "passes": 2, "no_sync": False}
    programs = [Program(0, "auto", between=use, **habits) for use in uses]
    outcomes = runner.run(programs, limit=60, products={"auto": Deferring})
    assert [outcome.verdict for outcome in outcomes] == ["equal"] + ["wrong"] * (len(uses) - 1)


def test_a_run_fails_for_one_failure_or_too_many_refusals():
    def passes(entry="sync", **counts):
        found = [verdict for verdict, count in counts.items() for _ in range(count)]
        return runner.has_passed([runner.Outcome(Program(0, entry), v, "", 0) for v in found])

    assert passes(equal=95, refused=5)
    assert not passes(equal=94, refused=6)
    assert not passes("auto", equal=999, refused=1)
    assert not passes(equal=90, invalid=10)
    for verdict in runner.FAILURES:
        assert not passes(equal=999, **{verdict: 1})


def test_every_value_of_every_habit_occurs():
    programs = runner.choose(600, seed=0)
    assert programs[-1] == compose(599, ENTRIES[-1])
    for field in dataclasses.fields(Program):
        name = "compressor" if field.name == "lossy" else field.name
        found = {getattr(program, name) for program in programs}
        assert found >= set(field.metadata.get("others", ())), field.name
