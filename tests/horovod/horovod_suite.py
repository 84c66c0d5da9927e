"""Runs Horovod's own tests, unmodified, against Tersum.

usage: horovod_suite.py [--suite NAME] [--graph] HOROVOD_SOURCES TERSUM_RUN [RANKS [PYTEST_ARGUMENT...]]

NAME: that of a file test/parallel/test_NAME.py: torch (the default), tensorflow, tensorflow2_keras, ...

HOROVOD_SOURCES: a copy of Horovod's repository, which has test/parallel/test_torch.py. Their helpers need the Python
packages pytest, mock, cloudpickle and packaging, and those for Keras need parameterized.

Of the 115 tests of PyTorch 105 pass on 2 ranks with CPUs. The others are skipped:
- They need GPUs: gpu_required, allreduce_multi_gpu, allreduce_cpu_gpu_error, grouped_allreduce_cpu_gpu_error,
  alltoall_splits_on_gpu, model_parallelism, horovod_sync_batch_norm, and delta_optimizer, which needs MPI, too.
- Horovod itself skips broadcast_state_gpu and timeline_api.

Two of them, broadcast_state_options and dynamic_requires_grad, train replicas that they never broadcast. They alone get the
waiver TERSUM_CHECK_REPLICAS=0.

On 3 ranks 102 pass. Three cannot, with any library: allreduce_prescale, reducescatter_prescale and
grouped_reducescatter_prescale want three times an fp16 number m exactly, as fp16. 3m needs up to 13 bits, and fp16 has 11: of the
17 numbers that the first of these tests expects 12 do not exist. Horovod adds fp16 numbers in fp32 and rounds each sum, so it
returns the fp16 number next to 3m, too, and fails there.

The tests of TensorFlow run eagerly. With --graph, those of test_tensorflow.py run in TensorFlow 1's graphs and sessions.
- test_tensorflow.py: on 2 ranks with Keras 3, 85 pass. Three are skipped because they are for such graphs, and the other
  skipped ones need GPUs. test_elastic_state fails, since TensorFlowState is refused. test_horovod_syncbn_cpu and
  test_partial_distributed_gradient_tape use `fused` and Variable.ref(), which Keras 3 has removed. They pass with tf-keras.
- test_tensorflow2_keras.py: with TF_USE_LEGACY_KERAS=1 all 13 pass.
- test_tensorflow_process_sets.py: on 3 ranks 22 pass, and the skipped ones need GPUs. The gradient of reducescatter is exact,
  but its test wants an fp16 error below 1e-8, which NumPy 2 rounds to 0.
"""

import functools
import os
import subprocess
import sys
import threading
import types
from pathlib import Path


def in_thread(target, args=(), daemon=True):
    """A helper of the tests that lives in a part of Horovod which has nothing to do with them."""
    thread = threading.Thread(target=target, args=args, daemon=daemon)
    thread.start()
    return thread


class Waiver:
    """A plug-in of pytest that lets the replicas of these tests differ."""
    TESTS = ("test_broadcast_state_options", "test_dynamic_requires_grad")

    def pytest_runtest_setup(self, item):
        os.environ["TERSUM_CHECK_REPLICAS"] = "0" if item.name in self.TESTS else "1"


def prepare_torch():
    import horovod.torch  # noqa: F401  (the alias is there, and stays first)
    import torch
    if hasattr(torch.optim, "Muon"):  # newer than the tests, which give biases to all optimizers of PyTorch: it refuses them
        torch.optim.Muon.__module__ = "newer"


def in_graph_mode(tests):
    """Makes each test of the class run in a graph of its own, with a default session."""
    import tensorflow as tf

    def wrapped(test):
        @functools.wraps(test)
        def run(self):
            with tf.Graph().as_default(), self.session():
                test(self)
        return run

    for name, test in list(vars(tests).items()):
        if name.startswith("test"):
            setattr(tests, name, wrapped(test))


def prepare_tensorflow():
    import horovod.tensorflow  # noqa: F401
    from tensorflow.python.framework import test_util
    test_util.run_all_in_graph_and_eager_modes = in_graph_mode if os.environ.get("SUITE_IN_GRAPHS") else lambda tests: tests


def run_rank(suite, sources, arguments):
    import pytest
    prepare_torch() if suite == "torch" else prepare_tensorflow()
    for name in ("horovod.runner", "horovod.runner.util", "horovod.runner.util.threads"):
        sys.modules[name] = types.ModuleType(name)
    sys.modules[name].in_thread = in_thread
    for name in ("horovod.runner.common", "horovod.runner.common.util", "horovod.runner.common.util.env"):
        sys.modules[name] = types.ModuleType(name)
    sys.modules[name].get_env_rank_and_size = lambda: (int(os.environ["HOROVOD_RANK"]), int(os.environ["HOROVOD_SIZE"]))
    return pytest.main(["-q", "-p", "no:cacheprovider", "--rootdir", f"{sources}/test",
                        f"{sources}/test/parallel/test_{suite}.py", *arguments], plugins=[Waiver()])


def main():
    if sys.argv[1] == "--rank":
        sys.exit(run_rank(sys.argv[2], Path(sys.argv[3]), sys.argv[4:]))
    suite = "torch"
    if sys.argv[1] == "--suite":
        suite = sys.argv[2]
        del sys.argv[1:3]
    if sys.argv[1] == "--graph":
        os.environ["SUITE_IN_GRAPHS"] = sys.argv.pop(1)
    sources, launcher, ranks = sys.argv[1], sys.argv[2], (sys.argv[3:] or ["2"])[0]
    command = [launcher, "-n", ranks, "--horovod", "--", sys.executable, "-B", __file__, "--rank", suite, sources,
               *sys.argv[4:]]
    sys.exit(subprocess.run(command).returncode)


if __name__ == "__main__":
    main()
