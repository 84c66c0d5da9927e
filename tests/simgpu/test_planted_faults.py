"""The tests of tests/torch/gpu fail on the simulated GPU when a fault is planted in Tersum.

Faults in C++ need the package that plant_faults.py makes: `ctest -R test_planted_faults` sees to
that. Those in Python are planted in the ranks, and CI runs them.
"""

import contextlib
import functools
import sys

import pytest
from places import ROOT
from rank_processes import run_ranks
from tersum import _devices

sys.path.append(str(ROOT / "tests/torch/gpu"))
import test_gpu_streams as streams  # noqa: E402
import test_gpu_training as training  # noqa: E402
import test_on_one_card as one_card  # noqa: E402
import test_several_streams as several  # noqa: E402

WRONG_VALUE = r"^(?!rank)"  # the test's own assertion, not a rank's failure
HANG = "Timeout|PeerLost|ended with status 1|have not ended"


def on_two_hosts(test):
    return functools.partial(test, hosts="ab")


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "test", "symptom"),
    [
        (
            "call does not wait",
            on_two_hosts(streams.test_a_call_waits_for_the_callers_stream),
            WRONG_VALUE,
        ),
        (
            "caller does not wait",
            on_two_hosts(streams.test_the_callers_stream_waits_for_a_call),
            WRONG_VALUE,
        ),
        (
            "inputs are not kept",
            on_two_hosts(streams.test_inputs_outlive_the_copies_that_read_them),
            WRONG_VALUE,
        ),
        (
            "exchanges are not marked",
            training.test_a_kernel_can_load_while_gradients_are_in_flight,
            HANG,
        ),
        ("marks ask CUDA", training.test_a_kernel_can_load_while_a_call_is_in_flight, HANG),
    ],
    ids=lambda value: value if isinstance(value, str) and value[0].islower() else "",
)
def test_the_fault_is_seen(fault, test, symptom):
    job = functools.partial(run_ranks, device="simgpu")
    test(job)
    with pytest.raises(AssertionError, match=symptom):
        test(functools.partial(job, environment={"PLANTED_FAULT": fault}))


def without_helper(rank, helper, function, *arguments):
    setattr(_devices, helper, lambda _: contextlib.nullcontext())
    return function(rank, *arguments)


@pytest.mark.parametrize(
    ("helper", "test"),
    [
        ("keep_for_current_stream", one_card.test_zero3_hooks_on_several_streams),
        ("wait_for", functools.partial(several.test_in_a_process_group, entry="ddp")),
    ],
    ids=["buffers are freed early", "streams do not wait"],
)
def test_a_race_between_hooks_is_seen(helper, test):
    with pytest.raises(AssertionError, match=r"\d+ values differ on several streams"):
        test(functools.partial(run_ranks, without_helper, helper, device="simgpu"))
