"""As test_old_trainings.py, for what needs frameworks."""

import importlib.util

import pytest
from training_jobs import JOBS, cases, cases_left_alone, check


def need(*packages):
    for package in packages:
        if importlib.util.find_spec(package) is None:
            pytest.skip(f"{package} is not installed")


@pytest.mark.parametrize(("job", "program"), cases(with_frameworks=True))
def test_it_goes_on_to_the_recorded_weights(job, program):
    need(*JOBS[job].needs)
    check(JOBS[job].since, job, program)


@pytest.mark.parametrize(("job", "program"), cases_left_alone(with_frameworks=True))
def test_state_with_residuals_opens_in_a_job_that_is_left_alone(job, program):
    need(*JOBS[job].needs)
    check(JOBS[job].since, job, program, is_left_alone=True)
