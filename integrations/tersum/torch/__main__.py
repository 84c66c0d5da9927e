"""python -m tersum.torch train.py ...: runs an unchanged program with compressed gradients."""

from __future__ import annotations

import argparse
import os
import runpy
import sys
from pathlib import Path

from . import _launcher


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="torchrun ... -m tersum.torch",
        usage="%(prog)s [--all-calls] {PROGRAM.py | -m MODULE} [ARGUMENT ...]",
        description="Compresses the gradients of every DDP, FSDP and DeepSpeed model of a program, "
        "as TERSUM_COMPRESSOR says. TERSUM_TORCH_SYNC chooses a method of sync() in its place.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--all-calls",
        action="store_true",
        help='the backend "tersum" also takes the place of "nccl" and "gloo"',
    )
    parser.add_argument("-m", dest="is_module", action="store_true", help="runs a module")
    parser.add_argument("program", help="a Python file, or the name of a module")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="for the program")
    options = parser.parse_args()
    if not options.is_module and not Path(options.program).exists():
        parser.error(f"there is no file {options.program}")
    return options


def main() -> None:
    """Python processes that the program starts get the launcher, too."""
    options = _parse()
    if options.all_calls:
        os.environ["TERSUM_TORCH_ALL_CALLS"] = "1"
    paths = [os.fspath(_launcher.SITE), *filter(None, [os.environ.get("PYTHONPATH")])]
    os.environ["PYTHONPATH"] = os.pathsep.join(paths)
    _launcher.install()
    sys.argv = sys.argv[sys.argv.index(options.program, 1) :]
    try:
        if options.is_module:
            runpy.run_module(options.program, run_name="__main__", alter_sys=True)
        else:
            sys.path[0] = os.fspath(Path(options.program).resolve().parent)
            runpy.run_path(options.program, run_name="__main__")
    except SystemExit as end:
        _launcher.ending.note_exit(end.code)
        raise


if __name__ == "__main__":
    main()
