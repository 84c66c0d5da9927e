"""Starts the jobs that test horovod.tensorflow and horovod.keras.

scripts/test_tensorflow.sh runs this, with TensorFlow's Python. KERAS_PYTHON names another one that
has Keras, JAX and PyTorch, but no TensorFlow. A job imports its framework once for all its cases.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from front_ends import gradient_checks
from tersum._paths import program

pytestmark = pytest.mark.long

HERE = Path(__file__).absolute().parent
OF_KERAS = "keras_cases.py", "replica_cases.py", "checkpoint_cases.py"
OF_KERAS += "wrapping_cases.py", "callback_cases.py", "loading_cases.py", "layout_cases.py"
OF_TENSORFLOW = "tensorflow_cases.py", "graph_cases.py", "session_cases.py", "library_cases.py"
OF_TENSORFLOW += ("overlap_cases.py",)


def run_job(*arguments, backend="tensorflow", python=None, ranks=2, **variables):
    """Runs Python on the ranks of a job, and returns the status and the output."""
    python = python or (sys.executable if backend == "tensorflow" else os.environ["KERAS_PYTHON"])
    ended = subprocess.run(
        [program("tersum-run"), "-n", str(ranks), "--horovod", "--", python, *arguments],
        env={**os.environ, "KERAS_BACKEND": backend, "TF_CPP_MIN_LOG_LEVEL": "2", **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=HERE,
        timeout=900,
    )
    return ended.returncode, ended.stdout


def assert_cases_pass(*arguments, **options):
    status, output = run_job("-m", "pytest", "--noconftest", "-qx", *arguments, **options)
    assert status == 0 and len(re.findall(r"\d+ passed", output)) == 2, output


@pytest.mark.ci
def test_fit_and_a_tape_train_like_one_process():
    chosen = "two_ranks_train or different_shapes or by_compile or (once and graph)"
    chosen += " or (forgotten and 1-False) or (rank_0s_file and model.keras)"
    chosen += " or different_orders or parallel_calls or without_a_match or a_session_broadcasts"
    chosen += " or each_wrapping or only_some_have or after_any_loading or methods_of_a_tape"
    chosen += " or (the_last_layer and not True)"
    chosen += " or (for_summed and graph) or (may_shift and eager) or a_second_model"
    chosen += " or a_saver_keeps or a_tape_sends_8_bits or no_memory_for_their_names"
    assert_cases_pass(*OF_KERAS, *OF_TENSORFLOW, "-k", chosen)


@pytest.mark.parametrize("is_legacy", ["", "1"], ids=["keras-3", "tf-keras"])
def test_all_cases_with_tensorflow(is_legacy):
    assert_cases_pass(*OF_KERAS, *OF_TENSORFLOW, TF_USE_LEGACY_KERAS=is_legacy)


def test_graphs_need_only_one_inter_op_thread():
    files = "graph_cases.py", "overlap_cases.py"
    assert_cases_pass(*files, "-k", "not saved_model", TF_NUM_INTEROP_THREADS="1")


COUNT_BYTES = HERE.parents[1] / "front_ends/keras_front_end.py"
FRONT_ENDS = {"tensorflow": "optimizer,tape", "jax": "optimizer", "torch": "optimizer"}


@pytest.mark.parametrize("backend", FRONT_ENDS)
def test_a_host_sends_one_copy(backend):
    def count(hosts):
        arguments = COUNT_BYTES, FRONT_ENDS[backend], *gradient_checks.all_specs()
        status, output = run_job(*arguments, backend=backend, ranks=len(hosts))
        assert status == 0, output
        return json.loads(re.search(r"bytes: (.*)", output)[1])

    alone, together = map(count, gradient_checks.HOSTS)
    for case in alone:
        gradient_checks.assert_one_copy(case, alone[case], together[case])


def python_of(release):
    """Returns the Python of an environment that `test_tensorflow.sh --releases` has made."""
    if not os.environ.get("TENSORFLOW_RELEASES"):
        pytest.skip("scripts/test_tensorflow.sh --releases runs it")
    return Path(os.environ["TENSORFLOW_RELEASES"], release, "bin/python")


@pytest.mark.parametrize("release", ["tensorflow-2.13", "tensorflow-2.15", "keras-3.5"])
def test_all_cases_with_an_older_release(release):
    assert_cases_pass(*OF_KERAS, *OF_TENSORFLOW, python=python_of(release))


def test_an_older_release_without_asynchronous_kernels_is_refused():
    status, output = run_job("-c", "import horovod.tensorflow", python=python_of("tensorflow-2.12"))
    assert status != 0 and "lacks TF_NewAsyncKernelBuilder(): install TensorFlow 2.13" in output


@pytest.mark.parametrize("backend", ["jax", "torch"])
def test_all_cases_without_tensorflow(backend):
    assert_cases_pass(*OF_KERAS, *["torch_cases.py"] * (backend == "torch"), backend=backend)


def test_the_variables_choose_the_compressor_by_name():
    variables = {"TERSUM_COMPRESSOR": "preset:lean", "TERSUM_COMPRESSOR_RULES": "*b.kernel=fp16"}
    assert_cases_pass("keras_cases.py", "-k", "variables_choose", **variables)


@pytest.mark.parametrize("backend", ["tensorflow", "jax"])
def test_one_variable_reaches_large_sums_and_the_other_overrules_fp16(backend):
    variables = dict.fromkeys(["TERSUM_COMPRESSOR", "TERSUM_SUM_COMPRESSOR"], "preset:lean")
    arguments = "-m", "pytest", "--noconftest", "-qx", "variable_cases.py"
    status, output = run_job(*arguments, backend=backend, TERSUM_EMULATE="100gbit", **variables)
    assert status == 0, output


def test_a_tape_drops_the_state_of_a_spec_from_the_variable():
    arguments = "-m", "pytest", "--noconftest", "-qx", "tape_cases.py"
    status, output = run_job(*arguments, TERSUM_COMPRESSOR="topk:ratio=0.05+ef")
    assert status == 0, output


DYING = """
import os, keras, numpy as np, horovod.keras as hvd
hvd.init()
model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD()), "mse")
model.train_on_batch(np.ones((2, 3)), np.ones(2))
hvd.allgather_object(None)
if hvd.rank() == 1:
    os._exit(0)  # With this status the launcher leaves rank 0 to find out by itself.
try:
    model.fit(np.ones((2, 3)), np.ones(2), verbose=0)
except Exception as error:
    raise SystemExit("fit() has failed: " + " ".join(str(error).split()))
"""


@pytest.mark.parametrize("backend", ["tensorflow", "jax"])
def test_a_dead_rank_ends_a_compiled_step_with_its_name(backend):
    status, output = run_job("-c", DYING, backend=backend)
    assert status != 0 and re.search(
        r"fit\(\) has failed: .*HorovodInternalError: .*rank 1", output
    ), output


LEAVING = """
import os, tensorflow as tf, horovod.tensorflow as hvd
hvd.init()
step = tf.function(lambda: [hvd.allreduce(1.0, name=f"call_{number}") for number in range(20)])
step()
if hvd.rank() == 1:
    try:
        LEAVE
    except tf.errors.InvalidArgumentError:
        raise SystemExit(0)  # With this status the launcher leaves rank 0 to find out by itself.
try:
    step()
except tf.errors.UnknownError as error:
    raise SystemExit("the step has failed: " + " ".join(str(error).split()))
"""
RAISING_STEP = "tf.function(lambda x: hvd.allreduce(tf.debugging.check_numerics(x, '')))(1e99)"


@pytest.mark.parametrize("how", ["os._exit(0)", RAISING_STEP], ids=["dies", "raises"])
def test_a_rank_that_leaves_fails_all_pending_calls(how):
    status, output = run_job("-c", LEAVING.replace("LEAVE", how), TF_NUM_INTEROP_THREADS="1")
    assert status == 1 and re.search(r"the step has failed: .*rank 1", output), output


LEAVING_EARLY = """
import os, tensorflow as tf
from overlap_cases import RANK, SentBytes, gradients_of, layers, tape_of
kernels, sent, steps = layers(), SentBytes(tape_of()), []
def between():
    sent.wait()
    if RANK == 1 and steps:
        LEAVE
step = tf.function(lambda: gradients_of(kernels, between))
steps.append(step())
try:
    sent.watching(step)
except tf.errors.OpError as error:
    raise SystemExit(0 if RANK else "the step has failed: " + " ".join(str(error).split()))
"""


@pytest.mark.parametrize("how", ["os._exit(0)", "raise ValueError"], ids=["dies", "raises"])
def test_a_rank_that_leaves_after_its_first_bucket_fails_the_step(how):
    status, output = run_job("-c", LEAVING_EARLY.replace("LEAVE", how), TF_NUM_INTEROP_THREADS="1")
    assert status == 1 and re.search(r"the step has failed: .*rank 1", output), output


PAUSING = """
import time, torch
from torch_cases import RANK, Gated, assert_trained_like, late
model = Gated()
for step in range(2):
    model.step(step)
model.zero_grad()
(model.first, model.last)[RANK](torch.ones(1, (3, 8)[RANK])).sum().backward()
time.sleep(8)
model.step(2)
assert_trained_like(model, late(3), 0)
"""


def test_different_passes_that_nobody_applies_may_be_followed_by_a_pause():
    status, output = run_job("-c", PAUSING, backend="torch", TERSUM_TIMEOUT_MS="5000")
    assert status == 0, output


def test_the_example_learns_with_a_seventh_of_the_bytes(tmp_path):
    example = shutil.copy(HERE.parents[2] / "examples/horovod/keras_mnist.py", tmp_path)
    status, output = run_job(example, TERSUM_COMPRESSOR="preset:lean")
    assert status == 0, output
    assert float(re.search(r"test accuracy (\S+)", output)[1]) > 0.88
    sent, dense = map(int, re.search(r"sent (\d+) bytes in place of (\d+)", output).groups())
    assert 7 * sent < dense
