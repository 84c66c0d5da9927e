"""Training programs of earlier commits give their numbers: from the start, and from saved state."""

import pytest
from training_jobs import JOBS, cases, cases_left_alone, check

pytestmark = pytest.mark.soak_in_ci


@pytest.mark.parametrize(("job", "program", "resumes"), cases(with_frameworks=False))
def test_it_gives_the_recorded_weights(job, program, resumes):
    check(JOBS[job].since, job, program, resumes)


@pytest.mark.parametrize(("job", "program"), cases_left_alone(with_frameworks=False))
def test_state_with_residuals_opens_in_a_job_that_is_left_alone(job, program):
    check(JOBS[job].since, job, program, resumes=True, is_left_alone=True)
