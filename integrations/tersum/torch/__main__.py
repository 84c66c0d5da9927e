"""Runs an unchanged program with compressed gradients: python -m tersum.torch train.py ..."""

from __future__ import annotations

import argparse
import os
import pkgutil
import runpy
import sys
import types
import zipfile
from pathlib import Path

from . import _launcher


def _parse() -> argparse.Namespace:
    """Parses the command line. Without -m, it exits with an error if the program does not exist."""
    parser = argparse.ArgumentParser(
        prog="torchrun ... -m tersum.torch",
        usage="%(prog)s [--all-calls] {PROGRAM.py | -m MODULE} [ARGUMENT ...]",
        description="Compresses the gradients of every DDP, FSDP and DeepSpeed model of a program, "
        "using TERSUM_COMPRESSOR. Under a trainer, TERSUM_TORCH_SYNC names a method of sync().",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--all-calls",
        action="store_true",
        help='also replace the backends "nccl" and "gloo" with the backend "tersum"',
    )
    # DeepSpeed's launcher and torch.distributed.launch put it before all other arguments.
    parser.add_argument("--local_rank", "--local-rank", help=argparse.SUPPRESS)
    parser.add_argument("-m", dest="is_module", action="store_true", help="run a module")
    parser.add_argument("program", help="a Python file, or the name of a module")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="passed on to the program")
    options = parser.parse_args()
    if not options.is_module and not Path(options.program).exists():
        parser.error(f"there is no file {options.program}")
    return options


def _run(program: str, is_module: bool) -> None:
    """Runs a file, folder or zip archive as `python` would, or with `is_module` as `python -m`.

    The program remains the module __main__ after it returns, because threads and atexit handlers
    look up its classes there.
    """
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    run_module = runpy._run_module_as_main  # type: ignore[attr-defined]
    path = Path(program).absolute()
    if is_module:
        run_module(program)
    elif path.is_dir() or zipfile.is_zipfile(path):
        sys.path[0] = os.fspath(path)
        run_module("__main__", False)
    else:
        sys.path[0], module.__file__ = os.fspath(path.resolve().parent), os.fspath(path)
        with path.open("rb") as file:
            compiled = pkgutil.read_code(file)
        exec(compiled or compile(path.read_bytes(), path, "exec", dont_inherit=True), vars(module))


def main() -> None:
    """Runs the program that the command line names, with Tersum applied to its models.

    It first patches PyTorch, and extends PYTHONPATH so that Python child processes do so too. The
    program sees only its own arguments in sys.argv, and a --local_rank=N if one was given.
    """
    options = _parse()
    if options.all_calls:
        os.environ["TERSUM_TORCH_ALL_CALLS"] = "1"
    paths = [os.fspath(_launcher.SITE), *filter(None, [os.environ.get("PYTHONPATH")])]
    os.environ["PYTHONPATH"] = os.pathsep.join(paths)
    problem = _launcher.install()
    at = sys.argv.index(options.program, 1)
    for_rank = [one for one in sys.argv[1:at] if one.startswith("--local") and "=" in one]
    sys.argv = [options.program, *for_rank, *sys.argv[at + 1 :]]
    try:
        _run(options.program, options.is_module)
    except SystemExit as end:
        _launcher.ending.note_exit(end.code)
        if end.code or not problem:
            raise
    if problem:  # the program has set no model up
        raise ValueError(problem)


if __name__ == "__main__":
    main()
