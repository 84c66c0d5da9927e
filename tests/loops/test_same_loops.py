"""The same loops end near their dense controls in every front end, with or without their state.

horovod/keras_jobs starts those of Keras and TensorFlow's tapes.
"""

import pytest
from loop_jobs import results_of
from loop_suite import LOOPS, SPECS

ALL = (*LOOPS, "exchanged_maml")
# A sharded model has no gradient of a rank's own, and ZeRO shows the program none at all.
SHARDED = tuple(loop for loop in ALL if loop != "maml")
IN_ENGINE = "plain", "accumulation", "clipping", "loss_scale"
EXPRESSIBLE = {
    "ddp": ALL,
    "fsdp2": SHARDED,
    "auto": ALL,
    "horovod": ALL,
    "jax": LOOPS,
    "fsdp1": SHARDED,
    # In fp16 even the plain engine of ZeRO 0 hardly moves these weights.
    "zero0": ("plain", "accumulation", "clipping", "by_hand", "sam"),
    "zero2": IN_ENGINE,
    "zero3": IN_ENGINE,
}
CASES = [(name, loop, spec) for name in EXPRESSIBLE for spec in SPECS for loop in EXPRESSIBLE[name]]
CASES = [case for case in CASES if (case[0], case[2]) != ("auto", "none")]  # That leaves DDP alone.
IN_CI = ["ddp-*", *(f"{name}-*-topk*" for name in ("fsdp2", "auto", "horovod"))]
IN_CI += [f"{name}-plain-preset:*" for name in ("fsdp2", "horovod")] + ["jax-plain-topk*"]


@pytest.mark.long(but=IN_CI)
@pytest.mark.parametrize(("front_end", "loop", "spec"), CASES)
def test_a_loop_ends_near_its_control(request, front_end, loop, spec):
    by_rank = results_of(request, "failures", lambda one: (one["loop"], one["spec"]))
    failures = [one[loop, spec] for one in by_rank if (loop, spec) in one]
    assert not failures, "\n".join(failures)
