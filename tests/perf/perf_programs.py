"""Runs tersum-perf and tersum-nccl-tests, and reads their tables."""

import json

from compatibility.compatibility_support import BUILD, run

PERF = BUILD / "bench/perf/tersum-perf"
NCCL_TESTS = BUILD / "bench/perf/tersum-nccl-tests"


def rows_of(output):
    """Returns the words of each row of a table."""
    lines = [line.split() for line in output.splitlines()]
    return [words for words in lines if words and words[0].isdigit()]


def measure(folder, arguments, ranks=2, **variables):
    """Returns the output of a short run of tersum-perf, and its JSON document."""
    file = folder / "result.json"
    words = [*arguments.split(), "-n", ranks, "-i", 2, "-w", 1, "--json", file]
    return run(PERF, *words, **variables).stdout, json.loads(file.read_text())


def refusal(*command, **variables):
    """Returns what a program says when it refuses its command line."""
    done = run(*command, check=False, **variables)
    assert done.returncode == 2 and not rows_of(done.stdout), done.stdout
    return done.stdout
