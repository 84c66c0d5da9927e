"""The child process of a rank, which runs the parts and reports to the supervisor by a pipe."""

from __future__ import annotations

import argparse
import faulthandler
import importlib
import json
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from typing import IO, Any

from . import _machine


def _tell(pipe: IO[str], **event: Any) -> None:
    """Writes the keyword arguments to `pipe` as a line of JSON, for the parent process."""
    print(json.dumps(event), file=pipe, flush=True)


def _load_pytorch(backend: str | None) -> Iterator[str]:
    """Imports PyTorch, yields a report line with its versions, and imports the module _parts.

    If `backend` is "tersum", it also loads that torch.distributed backend, which its first use
    compiles. Nothing happens until the generator is iterated.
    """
    import torch

    nccl = torch.cuda.nccl.version() if torch.distributed.is_nccl_available() else ["none"]
    version = ".".join(map(str, nccl))
    yield f"PyTorch {torch.__version__}, CUDA {torch.version.cuda or 'none'}, NCCL {version}"
    importlib.import_module("._parts", __package__)
    if backend == "tersum":
        importlib.import_module("tersum.torch._backend")


def _parts(options: argparse.Namespace) -> Iterator[tuple[str, Callable[[], Iterator[str]]]]:
    """Yields the name and function of each test ("part") of tersum-check, in the order to run them.

    Iterating over a function's result runs the test, and gives its lines of the report.
    """
    yield "machine", _machine.describe
    yield "start", lambda: _load_pytorch(options.backend)
    from ._parts import Job

    job = Job(options)
    for part in (job.join, job.bits, job.train, job.link, job.gain, job.leave):
        yield part.__name__, part


def run(pipe: IO[str], options: argparse.Namespace) -> None:
    """Runs the tests ("parts") of tersum-check in order. All ranks must call it.

    For each it writes JSON lines to `pipe`: its name, its report lines, and its failure, which is
    empty if it has passed. A test's exception is reported there and not raised. Any but CheckError
    ends the run, since the ranks' collective calls may no longer match.
    """
    for name, part in _parts(options):
        _tell(pipe, begin=name)
        failure, is_last = "", name == "leave"
        try:
            for line in part():
                _tell(pipe, line=line)
        except _machine.CheckError as error:
            failure = str(error)
        except Exception as error:
            traceback.print_exc()
            failure, is_last = f"{type(error).__name__}: {error}", True
        _tell(pipe, failure=failure, is_last=is_last)
        if is_last:
            return


def main() -> None:
    """Runs the tests of tersum-check in this process, which the supervisor has started.

    sys.argv holds the file descriptor of the pipe to the supervisor, and the options as JSON. On a
    crash or SIGUSR1, the Python stack is written to that pipe.
    """
    os.environ.pop("TERSUM_AUTO", None)  # It would compress the run that is meant to be dense.
    pipe = os.fdopen(int(sys.argv[1]), "w", encoding="utf-8")
    os.set_inheritable(pipe.fileno(), False)
    faulthandler.enable(pipe, all_threads=False)
    faulthandler.register(signal.SIGUSR1, pipe, all_threads=False)
    run(pipe, argparse.Namespace(**json.loads(sys.argv[2])))


if __name__ == "__main__":
    main()
