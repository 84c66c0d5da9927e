"""PyTorch's own tests of back ends (distributed_test.py, which comes with it) on the back end "tersum".

usage: torch_suite.py SOURCE_ROOT FOLDER_OF_LIBTERSUM WORK_FOLDER [--ranks 2 3] [--only REGEX] [--detail] [--cuda]

Prints a line for each test, then what was skipped and why. The output of a test is in WORK_FOLDER/suite.
"""

import argparse
import atexit
import collections
import contextlib
import gc
import importlib.util
import os
import re
import subprocess
import sys
import time
import types
import unittest
from pathlib import Path

import support

MODULE = "torch.testing._internal.distributed.distributed_test"

# Tests that a back end outside of PyTorch cannot pass, whatever it does.
IMPOSSIBLE = {
    "monitored_barrier": "torch.distributed.monitored_barrier() refuses all back ends but Gloo",
    "ddp_logging_data_cpu": "DistributedDataParallel's log calls all back ends from outside 'custom'",
    "barrier_timeout_arg": "It expects Gloo's wording, and races with a peer that leaves; PyTorch 2.13 skips it too",
}


class Name(str):
    """The back end's name. Tests that are for Gloo or MPI alone take it for theirs: it has all that these have on CPUs."""

    __hash__ = str.__hash__
    others = ("gloo", "mpi")

    def __eq__(self, other):
        return str.__eq__(self, other) or other in self.others

    def __ne__(self, other):
        return not self == other


def load():
    """The module, for a back end of that name."""
    from torch.testing._internal.common_distributed import DistTestCases
    for feature in ("ddp", "subgroup", "plugin", "cuda", "gpu"):
        DistTestCases.backend_feature[feature].add("tersum")
    path = importlib.util.find_spec(MODULE).origin
    source = Path(path).read_text()
    for old, new in (('BACKEND = os.environ["BACKEND"]', "BACKEND = NAME"), ("backend=BACKEND", "backend=str(BACKEND)"),
                     ("if BACKEND not in backends", "if not any(BACKEND == backend for backend in backends)")):
        assert old in source, f"{path} has changed: it has no {old}"
        source = source.replace(old, new)
    module = types.ModuleType(MODULE)
    module.NAME = Name("tersum")
    module.__file__ = path
    sys.modules[MODULE] = module
    exec(compile(source, path, "exec"), module.__dict__)
    module.PROFILING_SUPPORTED_BACKENDS.append("tersum")
    module.SEND_RECV_PROFILING_SUPPORTED_BACKENDS.append("tersum")
    return module


def make_case(module):
    """All tests. Their ranks are forked: so PyTorch is imported once."""
    import torch

    class Suite(module.TestDistBackend, module.DistributedTest._DistTestBase):
        def setUp(self):
            super().setUp()
            self._start_processes(torch.multiprocessing.get_context("fork").Process)

    return Suite


@contextlib.contextmanager
def output_to(path):
    """Of this process and its children."""
    sys.stdout.flush()
    sys.stderr.flush()
    kept = [os.dup(1), os.dup(2)]
    with open(path, "wb") as file:
        for descriptor in (1, 2):
            os.dup2(file.fileno(), descriptor)
        try:
            yield
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            for descriptor, copy in zip((1, 2), kept):
                os.dup2(copy, descriptor)
                os.close(copy)


def needs_gpu(name):
    """True for the tests that need GPUs, and no more than there are ranks. Their decorators say so."""
    source = Path(sys.modules[MODULE].__file__).read_text()
    head = source[:source.index(f"def {name}(")].rsplit("\n\n", 1)[-1] if f"def {name}(" in source else ""
    return "skip_if_no_gpu" in head or 'skip_if_lt_x_gpu(int(os.environ["WORLD_SIZE"]))' in head or (
        any(int(least) <= int(os.environ["WORLD_SIZE"]) for least in re.findall(r"skip_if_lt_x_gpu\((\d+)\)", head)))


def run(ranks, folder, only, cuda):
    """All tests on so many ranks. Returns whether some have passed, and none has failed."""
    folder.mkdir(parents=True, exist_ok=True)
    case = make_case(load())
    gc.freeze()  # or each full collection in a forked rank copies all of PyTorch's objects
    atexit.register(gc.unfreeze)  # or Triton reports leaks
    skipped = collections.defaultdict(list)
    passed, failed = 0, []
    for name in unittest.defaultTestLoader.getTestCaseNames(case):
        if not re.search(only, name) or (cuda and not needs_gpu(name)):
            continue
        reason = next((why for word, why in IMPOSSIBLE.items() if word in name), None)
        if reason:
            skipped[reason].append(name)
            continue
        begin, log, result = time.monotonic(), folder / f"{name}.log", unittest.TestResult()
        with output_to(log):
            case(name).run(result)
            for _, text in result.errors + result.failures:
                print(text)
        seconds = time.monotonic() - begin
        if result.skipped:
            skipped[reason_of(result.skipped[0][1], log)].append(name)
        elif result.wasSuccessful():
            passed += 1
            print(f"{ranks} ranks: ok     {seconds:5.1f} s  {name}", flush=True)
        else:
            failed.append(name)
            print(f"{ranks} ranks: FAILED {seconds:5.1f} s  {name}: {log}", flush=True)
    print(f"\n{ranks} ranks: {passed} tests passed, {len(failed)} failed, {sum(map(len, skipped.values()))} skipped:")
    for reason, names in sorted(skipped.items(), key=lambda entry: -len(entry[1])):
        print(f"  {len(names):3d}  {reason}")
        if len(names) < 10:
            print("       " + ", ".join(names))
    return passed > 0 and not failed


def reason_of(text, log):
    """Ranks that skip a test say why in its output only."""
    found = re.search(r"skipping test \w+ for following reason: (.*)", log.read_text(errors="replace"))
    return found[1] if found else text


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs=3, type=Path, metavar="PATH")
    parser.add_argument("--ranks", nargs="+", type=int, default=[2, 3])
    parser.add_argument("--only", default="", metavar="REGEX", help="tests whose names match")
    parser.add_argument("--detail", action="store_true", help="with TORCH_DISTRIBUTED_DEBUG=DETAIL")
    parser.add_argument("--cuda", action="store_true", help="the tests for GPUs, also those for NCCL; each rank needs one")
    options = parser.parse_args()
    if len(options.ranks) > 1:  # the module reads the number when it is imported
        calls = [[sys.executable, __file__, *sys.argv[1:], "--ranks", str(ranks)] for ranks in options.ranks]
        sys.exit(max([subprocess.run(call).returncode for call in calls]))
    ranks = options.ranks[0]
    folder = options.paths[2].resolve() / "suite" / f"{ranks}{'-detail' if options.detail else ''}"
    (folder / "temporary").mkdir(parents=True, exist_ok=True)
    os.environ.update({"BACKEND": "tersum", "WORLD_SIZE": str(ranks), "TEMP_DIR": str(folder / "temporary"),
                       "DISTRIBUTED_TESTS_DEFAULT_TIMEOUT": "120", "MASTER_ADDR": "127.0.0.1", "OMP_NUM_THREADS": "1"})
    if options.detail:
        os.environ["TORCH_DISTRIBUTED_DEBUG"] = "DETAIL"
    if options.cuda:
        Name.others += ("nccl",)
        os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # ranks are forked: this process must not start CUDA
    support.prepare(options.paths)
    sys.exit(not run(ranks, folder, options.only, options.cuda))


if __name__ == "__main__":
    main()
