"""horovodrun: reads Horovod's command line, and then becomes tersum-run."""

from __future__ import annotations

import argparse
import importlib.util
import os
import reprlib
import shlex
import sys
from typing import Any

import tersum.horovod

from .. import _alias
from ..common.util import extension_available
from . import _options

# Horovod's options that do nothing here, or that _options.py refuses.
_OTHER_VALUES = """cycle-time-ms cache-capacity autotune-log-file autotune-warmup-samples
    autotune-steps-per-sample autotune-bayes-opt-max-samples autotune-gaussian-process-noise
    stall-check-shutdown-time-seconds num-nccl-streams thread-affinity slots-per-host
    host-discovery-script mpi-args binding-args""".split()
_OTHER_SWITCHES = "gloo mpi jsrun disable-cache log-with-timestamp log-without-timestamp".split()
_OTHER_PAIRS = """hierarchical-allreduce hierarchical-allgather torus-allreduce autotune
    timeline-mark-cycles mpi-threads-disable log-hide-timestamp""".split()


def _count(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(
            f"{reprlib.repr(text)} must be a whole number of 0 or more"
        )
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="horovodrun",
        usage="horovodrun -np RANKS [-H HOST:SLOTS,...] [OPTION...] PROGRAM [ARGUMENT...]",
        description="Starts a Horovod job on Tersum. TERSUM_COMPRESSOR chooses its compressor.",
        epilog="Horovod's other options are ignored with a notice, or refused with an alternative.",
    )
    add = parser.add_argument
    add("-v", "--version", action="version", version=tersum.horovod.__version__)
    add("-cb", "--check-build", action="store_true", help="list the frameworks that are available")
    add("-np", "--num-proc", type=_count, help="the number of ranks on all hosts together")
    add("-H", "--hosts", help="HOST:SLOTS,...; ssh starts the ranks of other hosts")
    add("-hostfile", "--hostfile", help="a file with lines of the form 'HOST slots=SLOTS'")
    add("-p", "--ssh-port", type=_count, help="the port of ssh on all hosts")
    add("-i", "--ssh-identity-file", help="the private key for ssh")
    add("--start-timeout", type=_count, help="seconds for hosts to answer, and for ranks to join")
    add("--network-interfaces", "--network-interface", action="append", help="such as eth0,eth1")
    add("--tcp", action="store_true", help="send all data over TCP")
    add("--output-filename", help="a folder on each host that also gets its ranks' output")
    add("--config-file", help="Horovod's YAML file of options; the command line overrides it")
    add("--verbose", action="store_true", help="print the command of tersum-run")
    add("--fusion-threshold-mb", type=_count, help="the size of a bucket of gradients")
    add("--timeline-filename", help="a JSON file for the timeline of rank 0")
    add("--no-stall-check", action="store_true", default=None, help="do not warn of late ranks")
    add("--stall-check", dest="no_stall_check", action="store_false", help="warn of late ranks")
    add("--stall-check-warning-time-seconds", type=_count, help="how late such a rank is")
    add("--gloo-timeout-seconds", type=_count, help="seconds for the ranks to join")
    add("--log-level", type=str.upper, choices="TRACE DEBUG INFO WARNING ERROR FATAL".split())
    add("--min-num-proc", "--min-np", type=_count, help="replace failed ranks; train with so many")
    add("--reset-limit", type=_count, help="the most ranks that each host then replaces")
    add("--elastic-timeout", type=_count, help="seconds to wait for --min-np ranks")
    hidden = argparse.SUPPRESS
    add("--max-num-proc", "--max-np", help=hidden)
    add("--blacklist-cooldown-range", nargs=2, help=hidden)
    add("-prefix-timestamp", "--prefix-output-with-timestamp", action="store_true", help=hidden)
    for name in _OTHER_VALUES:
        add(f"--{name}", help=hidden)
    for name in _OTHER_SWITCHES + _OTHER_PAIRS:
        add(f"--{name}", action="store_true", help=hidden)
    for name in _OTHER_PAIRS:
        add(f"--no-{name}", dest=name.replace("-", "_"), action="store_false", help=hidden)
    add("program", nargs="?", help="the program and its arguments")
    return parser


def _build_report() -> str:
    """Returns what is available, in the layout that scripts expect of `horovodrun -cb`."""
    modules = {"TensorFlow": "tensorflow", "PyTorch": "torch", "MXNet": "mxnet"}
    ticked = {"Gloo"}  # Scripts ask for it to learn whether they can do without MPI.
    for title, module in modules.items():
        if extension_available(module) and importlib.util.find_spec(module):
            ticked.add(title)
    lines = [f"Horovod v{tersum.horovod.__version__}:"]
    for heading, titles in (
        ("Frameworks", list(modules)),
        ("Controllers", ["MPI", "Gloo"]),
        ("Tensor Operations", ["NCCL", "DDL", "CCL", "MPI", "Gloo"]),
    ):
        lines += ["", f"Available {heading}:"]
        lines += [f"    [{'X' if title in ticked else ' '}] {title}" for title in titles]
    return "\n".join([*lines, "", f"Tersum {tersum.__version__} does the work of Gloo here."])


def _split(parser: argparse.ArgumentParser, words: list[str]) -> tuple[list[str], list[str]]:
    """Returns our options and the program, whose arguments argparse must not take for ours."""
    for index, word in enumerate(words):
        if word == "--":
            return words[:index], words[index + 1 :]
        if word.startswith("-") or words[index - 1 : index] == ["--blacklist-cooldown-range"]:
            continue
        if parser.parse_args(words[: index + 1]).program:
            return words[:index], words[index:]
    return words, []


def _launch(parser: argparse.ArgumentParser) -> None:
    flags, program = _split(parser, sys.argv[1:])
    if path := parser.parse_args(flags).config_file:
        from ._config_file import flags_in  # Only this option needs to load PyYAML.

        flags = flags_in(path, vars(parser.parse_args([]))) + flags
    options: dict[str, Any] = vars(parser.parse_args(flags))
    del options["config_file"], options["program"]
    if options.pop("check_build"):
        print(_build_report())
        return
    if not options["num_proc"] or not program:
        raise ValueError("give the number of ranks and a program: horovodrun -np 2 python train.py")
    if "=" in program[0]:  # As in Horovod, NAME=VALUE may precede the program.
        program.insert(0, "env")
    command, variables, notice = _options.translate(options)
    if notice:
        print(f"horovodrun: {notice}", file=sys.stderr, flush=True)
    if options["verbose"]:
        print(f"horovodrun: {shlex.join(command + program)}", file=sys.stderr, flush=True)
    os.execve(command[0], command + program, variables)


def run_commandline() -> None:
    """Runs horovodrun with the arguments in sys.argv."""
    parser = _parser()
    try:
        _alias.refuse_real_horovod()
        _launch(parser)
    except ImportError as error:
        sys.exit(f"horovodrun: {error}")
    except ValueError as error:
        parser.error(str(error))


if __name__ == "__main__":
    run_commandline()
