"""A DeepSpeed job saves in its handler of SIGTERM, exits, and resumes."""

import preemption
import pytest
from preemption import Job, check

pytestmark = pytest.mark.long


@pytest.mark.parametrize("kind", ["zero1", "zero2", "zero3"])
@pytest.mark.parametrize("trigger", ["loading", "gradients"])
def test_save_checkpoint_in_a_handler_has_the_residuals(tmp_path, kind, trigger):
    job = Job(kind, saver="engine", trigger=trigger, reaches="itself")
    assert check(job, tmp_path).has_residuals


@pytest.mark.long
@pytest.mark.parametrize("entry", ["launcher", "direct"])
def test_random_moments_of_zero_2(tmp_path_factory, entry):
    for job, fraction in preemption.moments(Job("zero2", entry), 4, seed=2):
        check(preemption.place(job, fraction), tmp_path_factory.mktemp("moment"))
