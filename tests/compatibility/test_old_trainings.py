"""Training programs of f07fd35 give its numbers: from the start, and from its saved state."""

import pytest
from training_jobs import cases, check


@pytest.mark.parametrize(("job", "program", "resumes"), cases(with_frameworks=False))
def test_it_gives_the_recorded_weights(job, program, resumes):
    check("f07fd35", job, program, resumes)
