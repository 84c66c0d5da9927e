"""tersum-compare: trains with several compressors, or ways to synchronise, and tells what each is worth.

    tersum-compare                                  dense, and all presets
    tersum-compare none sign+ef topk:ratio=0.01+ef  these; dense is always there
    tersum-compare --all --report report.html       every method; takes hours
    tersum-compare --sync local:steps=16,asp        fewer meetings, on emulated networks and with a slow rank
    tersum-compare --tasks language                 a language model on a hundredth of the bytes, beside dense AdamW and Muon
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

from .._paths import program
from ._charts import can_draw
from ._job import Failure, run_all
from . import _meetings
from ._page import page
from ._summary import Summary, markdown
from .language import _command as _language

TASKS = ("digits", "text")


def registry():
    """What this Tersum has: compressors and presets."""
    output = subprocess.run([program("tersum-info"), "--json"], stdout=subprocess.PIPE, check=False).stdout
    return json.loads(output)


def specs_of(options):
    """What is compared, dense first."""
    specs = list(options.specs)
    if options.all:
        for method in registry()["compressors"]:
            needs_feedback = "+ef" in method["needs"]
            specs += [method["name"] + "+ef"] * needs_feedback + [method["name"]]
    if options.all or not specs:
        specs = specs + [f"preset:{preset['name']}" for preset in registry()["presets"]]
    return list(dict.fromkeys(["none", *specs]))


def trainings(options):
    """What is trained, in this order."""
    return [{"task": task, "spec": spec, "seed": seed} for seed in range(1, options.seeds + 1) for task in options.tasks
            for spec in specs_of(options)]


def parse(arguments):
    parser = argparse.ArgumentParser(prog="tersum-compare", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter,
                                     epilog="An interrupted comparison goes on where it was: give the same command.")
    parser.add_argument("specs", nargs="*", metavar="SPEC", help="compressors, as qint:bits=4+ef")
    parser.add_argument("--all", action="store_true", help="every method; with and without feedback if it needs that")
    parser.add_argument("--quick", action="store_true", help="a first look in 5 minutes: 1 seed, 2 ranks, short trainings")
    parser.add_argument("--tasks", nargs="+", choices=[*TASKS, "language"], default=list(TASKS),
                        help="digits: a convolutional network on MNIST; text: a transformer learns English, letter by letter; "
                             "language: a long training of a transformer, with a learning rate tuned for each method")
    parser.add_argument("-n", "--ranks", type=int, help="processes that train together (4; language: 4, then 8)")
    parser.add_argument("--seeds", type=int, help="trainings with each compressor (3)")
    parser.add_argument("--steps", type=int, help="of each training (digits 500, text 400, language 2000)")
    parser.add_argument("--sync", type=_meetings.methods_of, metavar="METHODS",
                        help="compares ways to synchronise instead: bsp,diloco:steps=100,ssp:staleness=3")
    parser.add_argument("--gbit", nargs="+", type=float, default=[0.1, 1, 10], help="with --sync or language: rates of each rank's link (0.1 1 10)")
    parser.add_argument("--slow", type=float, default=4, metavar="TIMES",
                        help="with --sync: how much slower one rank is, in a second round (4)")
    parser.add_argument("--turns", action="store_true", help="with --sync: the ranks take turns at being slower, step by step")
    parser.add_argument("--step-ms", type=float, default=25, metavar="MS", help="with --sync: how long a step computes, at least (25)")
    parser.add_argument("--output", type=Path, default=Path("tersum-compare"), metavar="FOLDER",
                        help="for results.json, results.md and plots (tersum-compare)")
    parser.add_argument("--report", type=Path, metavar="FILE.html", help="also writes all of it as one page")
    _language.add_options(parser)
    options = parser.parse_args(arguments)
    _language.check_options(parser, options)
    quick = {"ranks": 2, "seeds": 1, "steps": 150}
    usual = {"ranks": None if "language" in options.tasks else 4, "seeds": 3, "steps": None}
    for name, value in (quick if options.quick else usual).items():
        if getattr(options, name) is None:
            setattr(options, name, value)
    if options.sync and (options.specs or options.all):
        parser.error("--sync compares ways to synchronise: give their compressors behind '|', as in local:steps=16|qint:bits=4+ef")
    if min(options.gbit) <= 0 or options.slow < 1 or options.step_ms < 0:
        parser.error("--gbit is above 0, --slow at least 1, and --step-ms not negative")
    if min(1 if options.ranks is None else options.ranks, options.seeds, options.steps or 1) < 1:
        parser.error("--ranks, --seeds and --steps are at least 1")
    return options


def main(arguments=None):
    os.environ.pop("TERSUM_AUTO", None)  # It would compress the runs that are meant to be dense.
    options = parse(arguments)
    if any("diloco" in method for method in options.sync or ()) and options.steps is None:
        print("tersum-compare: DiLoCo needs some dozens of meetings, and 400 steps are too few: give --steps 8000 --step-ms 0",
              file=sys.stderr)
    try:
        options.output.mkdir(parents=True, exist_ok=True)
        if "language" in options.tasks:
            summaries = [_language.compare(options, registry())]
            options.output /= "language"
        elif options.sync:
            summaries = [_meetings.Summary(run_all(options, _meetings.trainings(options)))]
        else:
            results = run_all(options, trainings(options))
            summaries = [Summary(task, results) for task in options.tasks]
    except (Failure, OSError) as error:
        sys.exit(f"tersum-compare: {error}")
    except KeyboardInterrupt:
        sys.exit("\ntersum-compare: interrupted; the same command goes on where it was")
    for summary in summaries if can_draw() else ():
        for name, picture in summary.plots().items():
            (options.output / f"{summary.task}-{name}.svg").write_text(picture, encoding="utf-8")
    text = markdown(summaries)
    (options.output / "results.md").write_text(text, encoding="utf-8")
    if options.report:
        options.report.write_text(page(summaries), encoding="utf-8")
    print(text)
    print(f"{'Plots' if can_draw() else 'Tables'} and numbers are in {options.output}{os.sep}")
