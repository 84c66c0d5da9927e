"""What the line after ten steps concludes from a job's own times."""

import dataclasses
import types

import pytest
from tersum import _waits
from tersum.torch._attach import policy
from tersum.torch._attach.estimates.choices import Facts
from tersum.torch._attach.lines import steps
from tersum.torch._attach.sizes import GradientSizes
from tersum.torch._trial import REDUCE
from torch import nn, optim


class Handle:
    """Stands in for a reducer whose dense bytes take a second each."""

    _counters, size = None, 0.0

    def statistics(self):
        return {"link_dense_bytes": self.size}


@pytest.fixture
def lines_of(monkeypatch, capsys):
    """Returns a function that gives the lines and the advice for stages of steps."""
    clock = types.SimpleNamespace(now=0.0)
    monkeypatch.setattr(steps, "time", types.SimpleNamespace(perf_counter=lambda: clock.now))
    monkeypatch.setattr(policy, "launched", dataclasses.replace(policy.launched, chooses=True))

    def lines(step, waited, plain, share_in_trial, later=(), count=5, is_one_model=False):
        """`later` has the number of steps and the plain seconds of each further stage."""
        followed, handle, models = steps.Steps(), Handle(), []
        facts = Facts(2, 2, GradientSizes(1, 1, True, False), None, 1, 1)
        result = types.SimpleNamespace(ring_seconds={REDUCE: 1})
        findings = types.SimpleNamespace(facts=facts, result=result)
        followed.counted[handle] = types.SimpleNamespace(findings=findings, fraction=share_in_trial)
        for number, seconds in (count, plain), *later:
            if not (models and is_one_model):
                models.append(nn.Linear(1, 1))
                followed.watch(models[-1], [])
            followed.follow(optimizer := optim.SGD(models[-1].parameters()))
            for _ in range(number):
                clock.now, handle.size = clock.now + step, handle.size + seconds
                monkeypatch.setattr(_waits, "seconds", _waits.seconds + waited)
                optimizer.step()
                followed.before_forward(models[-1])
        advice = followed.finish()
        said = [line[len("tersum:") :].strip() for line in capsys.readouterr().err.splitlines()]
        return said + [advice] * bool(advice)

    return lines


@pytest.mark.parametrize("share_in_trial", [0.3, 0.999, 1.2])
@pytest.mark.parametrize("waited", [0, 1.8])
def test_steps_that_beat_the_plain_bytes_get_no_advice_against_tersum(
    lines_of, waited, share_in_trial
):
    first, *rest = lines_of(1.9, waited, 11, share_in_trial)
    assert first == "after 5 steps: 1.9 s a step. Without Tersum its bytes alone would take 11 s"
    assert rest == ["so Tersum does save time here, in spite of the trial"] * (share_in_trial > 1)


@pytest.mark.parametrize("share_in_trial", [0.1, 1.2])
@pytest.mark.parametrize(
    ("waited", "plain", "advice"),
    [
        (0, 0.4, ["Tersum saves under 5 % of a step here: unset TERSUM_AUTO"]),
        (0.5, 0.6, []),
        (1, 9, []),
        (
            4,
            2,
            [
                "a step waits 4.0 s for Tersum or for slower ranks. To compare the times, unset "
                "TERSUM_AUTO once"
            ],
        ),
    ],
)
def test_the_advice_for_longer_steps_does_not_depend_on_the_trial(
    lines_of, waited, plain, advice, share_in_trial
):
    assert lines_of(10, waited, plain, share_in_trial)[1:] == advice


@pytest.mark.parametrize("is_one_model", [False, True])
@pytest.mark.parametrize(
    ("count", "later", "is_advised"),
    [(12, [], True), (12, [(12, 0.4)], True), (12, [(12, 9)], False), (6, [(20, 9)], False)],
)
def test_advice_against_tersum_must_hold_for_each_stage(
    lines_of, count, later, is_advised, is_one_model
):
    lines = lines_of(10, 0, 0.4, 0.1, later, count, is_one_model)
    assert any("unset TERSUM_AUTO" in line for line in lines) == is_advised


def test_each_stage_gets_its_line_and_one_that_is_too_short_to_judge_gets_no_advice(lines_of):
    first, second = lines_of(10, 0, 0.4, 0.1, [(12, 9)], 12)
    assert "would take 400 ms" in first and "would take 9.0 s" in second
    assert len(lines_of(10, 0, 0.4, 0.1, [(2, 9)], 12)) == 1
