"""An elastic job goes on from a stored job.state_dict() of format 1, to the recorded weights."""

import pytest
from training_jobs import JOBS, check

COMMIT = "23b371c"


@pytest.mark.parametrize("job", [name for name, job in JOBS.items() if job.since == COMMIT])
def test_it_goes_on_to_the_recorded_weights(job):
    (program,) = JOBS[job].programs()
    check(COMMIT, job, program)
