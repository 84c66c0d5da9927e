"""Every front end sums inside a host, so that four ranks send no more over its link than one.

horovod/keras_jobs counts the same for Keras and TensorFlow's tapes.
"""

import pytest
from front_end_jobs import results_of
from gradient_checks import HOSTS, KINDS, all_specs, assert_one_copy, has_momentum

REPLICATED, SHARDED = ("ddp", "auto", "horovod", "jax"), ("fsdp2", "fsdp1", "zero2")
SPECS = all_specs()
CASES = [(front_end, spec) for front_end in REPLICATED for spec in SPECS]
CASES += [(front_end, spec) for front_end in SHARDED for spec in SPECS if not has_momentum(spec)]
CASES.remove(("auto", "none"))  # That leaves DDP alone.
IN_CI = [f"ddp-{KINDS[0]}", f"ddp-{KINDS[2]}", f"horovod-{KINDS[2]}"]


@pytest.mark.long(but=IN_CI)
@pytest.mark.parametrize(("front_end", "spec"), CASES)
def test_a_host_sends_one_copy(request, front_end, spec):
    jobs = [results_of(request, "link_bytes", lambda one: one["spec"], hosts) for hosts in HOSTS]
    assert_one_copy(spec, *([of_rank[spec] for of_rank in job] for job in jobs))
