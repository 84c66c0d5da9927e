"""The trainings of a comparison, one after the other, in ranks that it starts."""

import json
import os
import subprocess
import sys
from pathlib import Path

import tersum

from .._paths import program
from ._progress import Bar

MARK = "tersum-compare> "  # before what rank 0 has to say


class Failure(Exception):
    """The comparison cannot go on."""


def run_all(options, wanted):
    """The results of the trainings `wanted`: what the folder has of the same comparison, and what was missing."""
    def key(run):
        return tuple(run.get(name) for name in wanted[0])

    path = options.output / "results.json"
    settings = {"version": tersum.__version__, "ranks": options.ranks, "steps": options.steps, "cores": os.cpu_count()}
    results = {"settings": settings, "runs": []}
    if path.exists():
        earlier = json.loads(path.read_text(encoding="utf-8"))
        if earlier["settings"] == settings:
            results = earlier
    known = {key(run) for run in results["runs"]}
    left = [run for run in wanted if key(run) not in known]
    bar = Bar(len(wanted) - len(left), len(wanted))
    while left:
        together = [run for run in left if emulation(run) == emulation(left[0])]
        left = together + [run for run in left if run not in together]
        for run in _run_ranks(together, options, bar):
            results["runs"].append(run)
            left = left[1:]
            path.write_text(json.dumps(results, indent=1), encoding="utf-8")
    asked = {key(run) for run in wanted}
    return {**results, "runs": [run for run in results["runs"] if key(run) in asked]}


def emulation(run):
    """The network that a training needs, as TERSUM_EMULATE has it."""
    return {"TERSUM_EMULATE": f"{1000 * run['gbit']:g}mbit,50us"} if "gbit" in run else {}


class Ranks:
    """A job of so many processes `python -m module argument`. What they write to stderr goes to `log`."""

    def __init__(self, count, module, argument, log, variables):
        package = Path(tersum.__file__).absolute().parent.parent
        self._environment = {"TERSUM_SPIN_US": "0",  # processor time is then time of work
                             **os.environ, **variables, "PYTHONPATH": os.pathsep.join([str(package), os.environ.get("PYTHONPATH", "")])}
        self._command = [program("tersum-run"), "-n", str(count), "--no-prefix", "--", sys.executable, "-m", module, argument]
        self.log, self._status = log, None

    def events(self):
        """Runs the job, and yields what its ranks tell."""
        with self.log.open("w", encoding="utf-8") as errors, \
                subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors,
                                 env=self._environment, text=True, errors="replace") as job:
            try:
                yield from (json.loads(line.removeprefix(MARK)) for line in job.stdout if line.startswith(MARK))
            except BaseException:
                job.terminate()
                job.wait()
                raise
        self._status = job.returncode

    def last_words(self):
        """Of a job that has ended."""
        return (self.log.read_text(encoding="utf-8", errors="replace").strip().splitlines() or [f"exit status {self._status}"])[-1]


def _run_ranks(runs, options, bar):
    """Yields each of `runs` with its results, until all are done or one has ended the job."""
    ranks = Ranks(options.ranks, "tersum.compare._rank", json.dumps({"runs": runs, "steps": options.steps}),
                  options.output / "ranks.log", emulation(runs[0]))
    waiting = iter(runs)
    current = next(waiting)
    started = False
    for event in ranks.events():
        started = True
        if "part" in event:
            bar.show(current, event["part"])
            continue
        bar.finish(current, event.get("error") or event["text"])
        yield {**current, **event}
        current = next(waiting, None)
    if current is None:
        return
    if not started:
        raise Failure(f"the ranks do not start: {ranks.last_words()} (all they said is in {ranks.log})")
    bar.finish(current, f"failed: {ranks.last_words()}")
    yield {**current, "error": ranks.last_words()}
