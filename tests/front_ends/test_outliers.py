"""Every front end tells the library the rows of its matrices, and the names of its parameters."""

import pytest
from front_end_jobs import results_of

FRONT_ENDS = "ddp", "fsdp2", "fsdp1", "zero2", "zero3", "horovod", "jax"
# The most noise in an element, beside its own size. Without the scales it is a half with 4 bits.
MOST_DROWNED = {"preset:lean": 0.02, "preset:small": 0.04, "preset:safe": 0.001}


@pytest.mark.long(but=["*-preset:lean"])
@pytest.mark.parametrize("spec", MOST_DROWNED)
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_no_element_drowns_beside_an_outlier(request, front_end, spec):
    for of_rank in results_of(request, "outliers", lambda one: one["spec"]):
        drowned, noise = of_rank[spec]
        assert 0 < drowned < MOST_DROWNED[spec]
        ratios = [ratio for name, ratio in noise.items() if "weight" in name]
        assert ratios, noise
        assert all(0 < ratio < 0.15 for ratio in ratios), noise
