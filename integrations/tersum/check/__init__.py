"""Checks Tersum on these hosts in about a minute, and says what compression would gain.

    torchrun --nproc_per_node=8 --no-python tersum-check
    torchrun --nproc_per_node=8 -m tersum.check

Start it as you start a training, on all hosts. Rank 0 prints a report, which holds no secrets:
paste it into a bug report. The exit status is 0 only if all parts have passed.
"""

from __future__ import annotations

import argparse
import importlib.util
import math
import os
from collections.abc import Sequence

from ._supervisor import supervise


def _positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is no positive number")
    return float(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tersum-check",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--device", help="cuda or cpu (cuda, if PyTorch sees a GPU)")
    add("--backend", help="the one that you train with (nccl on GPUs, else gloo)")
    add("--compressor", default="preset:lean", help="the one to check (preset:lean)")
    add("--limit", type=_positive, default=60, help="seconds for each part (60)")
    add("--steps", type=_positive, default=20, help="of each training (20)")
    add("--megabytes", type=_positive, default=1024, help="the most that is timed at once (1024)")
    add("--parameters", type=_positive, default=124e6, help="of your model, for the gain (124e6)")
    types = ("float32", "bfloat16", "float16")
    add("--dtype", choices=types, default="float32", help="of its gradients (float32)")
    add("--compute-ms", type=_positive, default=200, help="its forward and backward pass (200)")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command tersum-check, and returns its exit status."""
    parser = _parser()
    options = parser.parse_args(arguments)
    size = os.environ.get("WORLD_SIZE", "")
    if "RANK" not in os.environ or not size.isdigit() or int(size) < 2:
        parser.error("it takes two ranks or more: torchrun --nproc_per_node=2 -m tersum.check")
    if importlib.util.find_spec("torch") is None:
        parser.error("this Python has no PyTorch: pip install torch")
    return supervise(vars(options), os.environ["RANK"])
