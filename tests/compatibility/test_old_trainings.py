"""Training programs go on from the state that earlier releases saved, to the recorded weights."""

import pytest
from training_jobs import JOBS, cases, cases_left_alone, check


@pytest.mark.parametrize(("job", "program"), cases(with_frameworks=False))
def test_it_goes_on_to_the_recorded_weights(job, program):
    check(JOBS[job].since, job, program)


@pytest.mark.long(only=["auto_residuals_on_two_by_two-*"])
@pytest.mark.parametrize(("job", "program"), cases_left_alone(with_frameworks=False))
def test_state_with_residuals_opens_in_a_job_that_is_left_alone(job, program):
    check(JOBS[job].since, job, program, is_left_alone=True)
