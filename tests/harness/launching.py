"""Runs a program as the ranks of a job, under Tersum's launcher or without it."""

import contextlib
import importlib
import json
import multiprocessing.util
import os
import re
import runpy
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from linked_hosts import link_bytes, run_on_hosts
from places import PROGRAMS
from rank_processes import run_ranks

_UNITS = {"kB": 1e3, "MB": 1e6, "GB": 1e9}


class Result(NamedTuple):
    hashes: list  # of each rank's weights
    first: dict  # all that rank 0 has reported
    output: str  # of all ranks
    link: float  # bytes that rank 0's host has sent, but for the launcher's trial


def count_only_bytes():
    """Lets the trial on an emulated link count only bytes, so that load changes no choice.

    That lasts until the process ends, or until the returned context does."""
    patches = contextlib.ExitStack()
    if os.environ.get("TERSUM_EMULATE") and os.environ.get("TERSUM_AUTO"):
        common = importlib.import_module("tersum.torch._trial.common")
        patches.enter_context(mock.patch.object(common, "seconds_per_byte", lambda *_: 0))
    return patches


def _count_trials():
    """Returns a list that gets this host's bytes of each trial."""
    trial, sizes = importlib.import_module("tersum.torch._trial"), []
    run = trial.run

    def counted(*arguments):
        before = link_bytes()
        result = run(*arguments)
        sizes.append(link_bytes() - before)
        return result

    trial.run = counted
    return sizes


def _rank(rank, words, is_launched, log, on_hosts):
    """The launcher's own code, in a process that has imported PyTorch already."""
    with open(log, "a") as file:
        os.dup2(file.fileno(), 2)
    os.environ.update(LOCAL_RANK=str(rank.rank), LOCAL_WORLD_SIZE=str(rank.size))
    os.environ.update(TORCHELASTIC_RUN_ID="test", GROUP_RANK="0", OMP_NUM_THREADS="1")
    sys.path += [str(PROGRAMS), os.path.dirname(words[0])]
    count_only_bytes()
    probed = _count_trials() if on_hosts else []
    if is_launched:
        sys.argv = ["tersum.torch", *words]
        runpy.run_module("tersum.torch", run_name="__main__")
    else:
        sys.argv = words
        importlib.import_module("tersum_auto").start()  # as `import torch` would
        runpy.run_path(words[0], run_name="__main__")
    multiprocessing.util._run_finalizers(100)  # the launcher's end
    return link_bytes() - sum(probed) if on_hosts else 0


def unwrapped(output):
    """Joins the lines that Tersum has broken for their length."""
    return output.replace("\ntersum:     ", " ")


def results_in(folder, ranks=2):
    return [json.loads(Path(folder, f"result-{rank}.json").read_text()) for rank in range(ranks)]


def launch(
    program,
    folder,
    *words,
    plain=False,
    on_hosts=False,
    ranks=2,
    hosts=None,
    device="cpu",
    environment=None,
    timeout=None,
    **variables,
):
    """`program folder words...`. Variables are named without TERSUM_, in small letters.

    With `auto`, only that variable starts Tersum.
    """
    environment = dict(environment or {})
    environment.update({f"TERSUM_{name.upper()}": value for name, value in variables.items()})
    plain, ranks = plain or "auto" in variables, len(hosts) if hosts else ranks
    for old in Path(folder).glob("result-*"):
        old.unlink()
    with tempfile.NamedTemporaryFile("r") as log:
        words = [str(word) for word in (program, folder, *words)]
        call = _rank, words, not plain, log.name, on_hosts
        options = {"backend": None, "environment": environment, "device": device}
        options.update({"timeout": timeout} if timeout else {})
        try:
            links = (
                run_on_hosts(*call, **options)
                if on_hosts
                else run_ranks(*call, ranks=ranks, hosts=hosts, **options)
            )
        finally:
            print(output := log.read())
    results, output = results_in(folder, ranks), unwrapped(output)
    return Result([result["hash"] for result in results], results[0], output, links[0])


def step_bytes(output):
    """Returns the bytes per step in a job's last summary: those sent, and those without Tersum."""
    found = re.findall(r" sends (\S+) (\w+) per step(?: instead of (\S+) (\w+))?", output)[-1]
    sent = float(found[0]) * _UNITS[found[1]]
    return sent, float(found[2]) * _UNITS[found[3]] if found[2] else sent


def count_summaries(output):
    return output.count("tersum:   step time ")
