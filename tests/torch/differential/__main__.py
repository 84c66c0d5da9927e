"""Runs generated training programs with Tersum and with plain PyTorch, and compares them."""

import argparse
import random
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[0:1] = [str(HERE.parent), str(HERE.parents[1] / "harness")]

from differential import runner  # noqa: E402
from differential.program import ENTRIES  # noqa: E402


def main():
    parser = argparse.ArgumentParser(prog="python tests/torch/differential", description=__doc__)
    add = parser.add_argument
    add("--programs", type=int, default=2000, help="how many seeds (2000)")
    add("--seed", type=int, default=random.randrange(10**6), help="the first seed (a random one)")
    add("--entry", action="append", choices=ENTRIES, help="an entry point to test (all)")
    add("--rotate", action="store_true", help="run each program with one entry point, in turn")
    add("--device", default="cpu", choices=["cpu", "simgpu", "cuda"])
    add("--without", action="append", default=[], metavar="HABIT", help="leave a habit out")
    add("--with", action="append", default=[], dest="given", metavar="HABIT=VALUE", help="set one")
    add("--limit", type=int, default=30, help="seconds after which a program counts as hung (30)")
    add("--stop-after", type=int, metavar="N", help="end after so many failures")
    options = parser.parse_args()
    if options.programs < 1 or options.limit < 2:
        parser.error("--programs is at least 1, and --limit at least 2")
    for name in (*options.without, *options.given):
        if not hasattr(runner.Program, name.split("=")[0]):
            parser.error(f"there is no habit {name}: program.py has their names")

    words = {"True": True, "False": False, "None": None}
    pairs = (text.partition("=") for text in options.given)
    given = {
        name: int(word) if word.isdigit() else words.get(word, word) for name, _, word in pairs
    }

    print(f"seeds {options.seed} to {options.seed + options.programs - 1}", flush=True)
    entries = options.entry or ENTRIES
    programs = runner.choose(
        options.programs,
        options.seed,
        entries,
        options.rotate,
        options.device,
        options.without,
        given,
    )
    outcomes, failures = [], 0
    for outcome in runner.run(programs, options.device, options.limit):
        outcomes.append(outcome)
        failures += outcome.is_failure
        if len(programs) == 1:
            print(outcome.log)
        if outcome.is_failure or len(programs) == 1:
            print(runner.describe(outcome, options.device, options.without, given), flush=True)
        if failures == options.stop_after:
            break
    print(runner.summary(outcomes))
    return 0 if runner.has_passed(outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
