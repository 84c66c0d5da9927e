"""Training programs of earlier commits give their numbers: from the start, and from saved state."""

import pytest
from training_jobs import JOBS, cases, check


@pytest.mark.parametrize(("job", "program", "resumes"), cases(with_frameworks=False))
def test_it_gives_the_recorded_weights(job, program, resumes):
    check(JOBS[job].since, job, program, resumes)
