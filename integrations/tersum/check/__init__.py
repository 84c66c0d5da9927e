"""Checks Tersum on these hosts in about a minute, and says what compression would gain.

    torchrun --nproc_per_node=8 --no-python tersum-check
    torchrun --nproc_per_node=8 -m tersum.check

Launch it like a training job, on all hosts. Rank 0 prints a report, which holds no secrets:
paste it into a bug report. Only an error in it may name a host's address. The exit status is 0
only if all parts have passed. They run in this order:

  machine, start, join  list versions, devices and settings, and make a process group.
  bits   compares an all-reduce and a reduce-scatter with the backend's, and gives the
         compressor's relative error.
  train  trains a small transformer without and with the compressor. The last losses must agree
         within 5 %, and all ranks must end with the same weights.
  link   times your model's all-reduce in up to five rounds, and prints medians and ranges. With
         several hosts it also compares one TCP connection with all of them.
  gain   says that compression pays if a plain step would take 5 % longer, with communication
         beside the backward pass. For lean it advises the most bits that are within 5 % of the
         fastest. If an answer lies within the noise, run again on idle hosts, or raise --limit.

A part that crashes or exceeds --limit is reported with its stack, and ends the run. Only start has
10 minutes, since --backend tersum may compile. One GPU is enough: ranks that share one count as
hosts of their own.
"""

from __future__ import annotations

import argparse
import importlib.util
import math
import os
from collections.abc import Sequence

from ._supervisor import supervise


def _positive(text: str) -> float:
    """Parses an option's value, which must be a finite number above 0."""
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"expected a positive number, got {text}")
    return float(text)


def _parser() -> argparse.ArgumentParser:
    """Returns the parser of tersum-check's command line."""
    parser = argparse.ArgumentParser(
        prog="tersum-check",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--device", help="cuda or cpu (default: cuda if PyTorch sees a GPU)")
    add("--backend", help="the backend that you train with (default: nccl on GPUs, else gloo)")
    add("--compressor", default="preset:lean", help="the spec to check (default: preset:lean)")
    add("--limit", type=_positive, default=60, help="timeout of each part in seconds (default: 60)")
    add("--steps", type=_positive, default=20, help="steps of each training run (default: 20)")
    add("--megabytes", type=_positive, default=32, help="most MiB to time (at most 32)")
    add = parser.add_argument_group("your model, whose gain is estimated").add_argument
    add("--parameters", type=_positive, default=124e6, help="parameter count (default: 124e6)")
    types = ("float32", "bfloat16", "float16")
    add("--dtype", choices=types, default="float32", help="gradient dtype (default: float32)")
    add("--compute-ms", type=_positive, default=200, help="forward + backward time (default: 200)")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command tersum-check as one rank of a job, and returns its exit status.

    All ranks must call it, from the main thread. It blocks until the check is over. The status is 0
    if everything has passed on this rank, and otherwise 1. It raises SystemExit if an option is
    wrong, PyTorch is missing, RANK is not set, or WORLD_SIZE is not at least 2.

    arguments: the options, such as ["--device", "cpu"], or None for those in sys.argv.
    """
    parser = _parser()
    options = parser.parse_args(arguments)
    size = os.environ.get("WORLD_SIZE", "")
    if "RANK" not in os.environ or not size.isdigit() or int(size) < 2:
        parser.error("at least two ranks are needed: torchrun --nproc_per_node=2 -m tersum.check")
    if importlib.util.find_spec("torch") is None:
        parser.error("PyTorch is not installed: pip install torch")
    return supervise(vars(options), os.environ["RANK"])
