"""Runs many programs in long-lived ranks, and starts new ranks after a failure."""

import collections
import dataclasses
import json
import re
import signal
import tempfile
from pathlib import Path

from rank_processes import run_ranks

from .program import ENTRIES, Program, compose

FAILURES = ("late", "wrong", "crash", "hang")
VERDICTS = ("equal", "refused", *FAILURES, "invalid")
MOST_REFUSED = 0.05
MOST_INVALID = 0.05  # more would mean that the test itself is broken
PROGRAMS_OF_A_JOB = 2000
IN_THE_REFERENCE = " in the reference"


@dataclasses.dataclass
class Outcome:
    program: Program
    verdict: str
    reason: str
    cpu_seconds: float  # of all ranks, with the reference
    log: str = ""  # the ranks' stderr, if the program has ended their job
    is_taken: bool | None = None  # whether TERSUM_AUTO has taken the model over, if it has ended

    @property
    def is_failure(self):
        return self.verdict in FAILURES or (self.verdict, self.program.entry) == ("refused", "auto")


def choose(count, seed, entries=ENTRIES, rotate=False, device="cpu", without=(), given=None):
    """Programs of `count` seeds: each with all the entry points, or with one of them in turn."""
    return [
        compose(number, entry, device, without, given)
        for number in range(seed, seed + count)
        for entry in ([entries[number % len(entries)]] if rotate else entries)
    ]


def _rank_main(*arguments):
    from .worker import run_programs  # only the ranks import PyTorch

    run_programs(*arguments)


def _verdict(records, statuses, logs):
    """From each rank's last record about a program, and its exit status if it has ended there."""
    errors = sorted((r for r in records if "raised" in r), key=lambda r: r["raised"])
    ended = {rank: status for rank, status in enumerate(statuses) if status}
    where = IN_THE_REFERENCE * any(r.get("stage") == "reference" for r in records)
    for rank, status in ended.items():  # also in the reference: an earlier program may be to blame
        if status < 0:
            verdict = "invalid" if records[rank].get("is_plain") else "crash"
            return verdict, f"rank {rank} died of {signal.Signals(-status).name}{where}"
    if errors and errors[0]["verdict"] != "refused":
        return errors[0]["verdict"], errors[0]["reason"]
    for rank, status in ended.items():
        if "Timeout (" in logs[rank]:  # as faulthandler says it
            return "hang", f"rank {rank} has not ended{where}"
        return "crash", f"rank {rank} has ended with status {status}"
    if errors:
        late = any(error["verdict"] == "late" for error in errors)
        return "late" if late else "refused", errors[0]["reason"]
    if not all("verdict" in record for record in records):
        return "crash", "a rank has left without a result"
    return records[0]["verdict"], records[0]["reason"]


def _run_job(programs, device, limit, products):
    """Outcomes of the first programs: of all, or up to one that ends the ranks."""
    size = programs[0].processes
    with tempfile.TemporaryDirectory() as folder:
        statuses = run_ranks(
            _rank_main,
            list(enumerate(programs)),
            folder,
            limit,
            products,
            ranks=size,
            device=device,
            backend="gloo",
            may_die=range(size),
            group_timeout=4 * limit,
            timeout=120 + 3 * limit * len(programs),
        )
        logs = [Path(folder, f"{rank}.log").read_text(errors="replace") for rank in range(size)]
        journals = [
            {record["index"]: record for record in map(json.loads, lines.splitlines())}
            for lines in (Path(folder, f"{rank}.journal").read_text() for rank in range(size))
        ]
    count = min(map(len, journals))
    if count == 0:
        raise RuntimeError(f"the ranks have not started: {statuses}\n{logs[0]}")
    outcomes, before = [], 0.0
    for index in range(count):
        records = [journal[index] for journal in journals]
        verdict, reason = _verdict(records, statuses if index == count - 1 else [], logs)
        used = sum(record["cpu_seconds"] for record in records)
        outcomes.append(Outcome(programs[index], verdict, reason, used - before))
        outcomes[-1].is_taken = records[0].get("is_taken")
        before = used
    outcomes[-1].log = "".join(f"--- rank {r}\n{log}" for r, log in enumerate(logs) if log)
    return outcomes


def run(programs, device="cpu", limit=30, products=None):
    """Yields the Outcome of each program.

    limit: seconds after which a program counts as hung.
    products: classes by entry point, in place of those of entries.py."""
    for size in sorted({program.processes for program in programs}):
        waiting = [program for program in programs if program.processes == size]
        while waiting:
            outcomes = _run_job(waiting[:PROGRAMS_OF_A_JOB], device, limit, products)
            last = outcomes[-1]
            if last.verdict == "crash" and last.reason.endswith(IN_THE_REFERENCE):
                (alone,) = _run_job([last.program], device, limit, products)
                if (alone.verdict, alone.reason) == ("invalid", last.reason):
                    outcomes[-1] = alone  # Plain PyTorch dies of it in new processes too.
            yield from outcomes
            waiting = waiting[len(outcomes) :]


def describe(outcome, device, without=(), given=None):
    """The verdict, the program's habits, and the command that repeats it."""
    program = outcome.program
    habits = " ".join(f"{name}={value}" for name, value in program.habits().items())
    command = f"python tests/torch/differential --seed {program.seed} --entry {program.entry}"
    command += f" --programs 1 --device {device}" + "".join(f" --without {h}" for h in without)
    command += "".join(f" --with {name}={value}" for name, value in (given or {}).items())
    return (
        f"{outcome.verdict} ({program.entry}): {outcome.reason[:300]}\n    {habits}\n    {command}"
    )


def rates(outcomes):
    """The share of valid programs that were refused, and the share of invalid ones."""
    counts = collections.Counter(outcome.verdict for outcome in outcomes)
    valid = len(outcomes) - counts["invalid"]
    return counts["refused"] / max(1, valid), counts["invalid"] / len(outcomes)


def has_passed(outcomes):
    refused, invalid = rates(outcomes)
    failed = any(outcome.is_failure for outcome in outcomes)
    return not failed and refused <= MOST_REFUSED and invalid <= MOST_INVALID


def takeovers(outcomes):
    """How many programs of `auto` have been taken over, and how many have been left alone."""
    found = [outcome.is_taken for outcome in outcomes]
    return found.count(True), found.count(False)


def summary(outcomes):
    """Counts by entry point, the reasons of refusals, and the refusal rate."""
    lines = [" " * 9 + "".join(f"{verdict:>9}" for verdict in VERDICTS)]
    for entry in (*ENTRIES, "all"):
        own = [o.verdict for o in outcomes if entry in (o.program.entry, "all")]
        if own:
            lines.append(f"{entry:9}" + "".join(f"{own.count(v):9}" for v in VERDICTS))
    seeds = collections.defaultdict(list)
    for o in outcomes:
        if o.verdict in ("refused", "invalid"):
            reason = re.sub(r"[0-9]+", "N", o.reason)[:170]
            seeds[o.verdict, o.program.entry, reason].append(o.program.seed)
    for (verdict, entry, reason), found in sorted(seeds.items(), key=lambda item: -len(item[1])):
        lines.append(f"{len(found):5} {verdict} ({entry}, as seed {found[0]}): {reason}")
    if any(counts := takeovers(outcomes)):
        lines.append("auto: {} taken over, {} left alone".format(*counts))
    bits = sum(outcome.reason == "the same bits" for outcome in outcomes)
    seconds = sum(outcome.cpu_seconds for outcome in outcomes)
    lines.append(f"{len(outcomes)} runs in {seconds:.0f} CPU-seconds; {bits} are equal bit by bit")
    lines.append(f"refused: {rates(outcomes)[0]:.1%} (at most {MOST_REFUSED:.0%}, none of auto)")
    return "\n".join(lines)
