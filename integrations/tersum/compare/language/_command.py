"""Implements `tersum-compare --tasks language`: its options, and the jobs that it starts."""

from __future__ import annotations

import argparse
import hashlib
import json
import platform
from pathlib import Path
from typing import Any

import tersum

from ..._model_sync import takes
from .._job import Failure, Ranks
from .._progress import Bar
from ._folder import Folder
from ._methods import DENSE_ADAMW, DENSE_MUON, Method, Names, Plan, Request, Run, Training
from ._report import Report

STEPS = 2000
RANKS = (4, 8)
FIRST_RATES = {"small": 0.008, "large": 0.002}  # the first learning rate to try, by --model
FIRST_RATE = 0.001  # for a user's model
USUAL = ("muon/preset:hundredth", "muon/preset:thousandth")
OTHERS = (
    *("bf16", "preset:lean", "preset:small", "preset:tiny"),
    *("diloco", "preset:hundredth", "preset:thousandth"),
    *("muon/preset:lean", "muon/preset:small", "demo"),
)
VARIABLES = {
    "TERSUM_TRANSPORT": "tcp",
    "TERSUM_EMULATE": "",
    "TORCH_FR_BUFFER_SIZE": "0",  # the flight recorder would fill at the first method's expense
    # malloc keeps what a step frees, which saves a tenth of a small step's time.
    "MALLOC_TRIM_THRESHOLD_": str(1 << 30),
    "MALLOC_MMAP_THRESHOLD_": str(1 << 25),
}


def add_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options of the language task to the parser of tersum-compare."""
    group = parser.add_argument_group(
        "with --tasks language",
        "A SPEC is a compressor or a method of sync(), optionally after adamw/ or muon/, or it is "
        "demo[/k=16,...]. The best learning rate is searched for, or chosen from a list after '@', "
        "as in muon/diloco@0.004,0.008. Results accumulate in FOLDER/language.",
    )
    group.add_argument(
        "--model",
        metavar="small|large|FILE.py",
        help="a transformer of 0.1 or 11 million parameters, or a file that defines model(), "
        "batch(generator), held_out(split) and loss(model, batch) (default: small)",
    )
    group.add_argument(
        "--data", type=Path, metavar="FILE", help="text to train on (default: Python's sources)"
    )
    group.add_argument("--device", help="the device to train on: cpu or cuda (default: cpu)")


def check_options(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Checks the options that concern the language task, and exits by parser.error() if wrong.

    With that task, it sets the defaults of `model` and `device` in `options`. Without it, it only
    rejects --model, --data and --device.
    """
    if "language" not in options.tasks:
        if options.model or options.data or options.device:
            parser.error("--model, --data and --device are for --tasks language")
        return
    if len(set(options.tasks)) > 1:
        parser.error("--tasks language has methods of its own: run the other tasks separately")
    if options.sync:
        parser.error("--tasks language takes methods of sync() as SPEC: leave out --sync")
    if options.ranks == 1:
        parser.error("--tasks language counts bytes between ranks: --ranks must be at least 2")
    options.model, options.device = options.model or "small", options.device or "cpu"
    if options.model not in FIRST_RATES:
        if not (options.model.endswith(".py") and Path(options.model).is_file()):
            parser.error(
                f"--model {options.model}: expected small, large, or a Python file that exists"
            )
        if options.data:
            parser.error(f"--data is for small and large; {options.model} reads its own data")
    if options.data and not options.data.is_file():
        parser.error(f"--data {options.data}: there is no such file")
    if options.data and options.data.stat().st_size > 4 << 30:  # Every rank holds all of it.
        parser.error(f"--data {options.data} is larger than the limit of 4 GiB: give a part of it")


def _fingerprint(path: Path) -> str:
    """Returns the file's name with a short hash of its content."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            digest.update(block)
    return f"{path.name} ({digest.hexdigest()[:8]})"


def _digest_of_task(options: argparse.Namespace) -> str:
    """Returns a short hash of the batches and first weights of a user's task.

    A process of its own runs that file, as it would for a training. Raises Failure if that fails.
    """
    options.output.mkdir(parents=True, exist_ok=True)
    task = json.dumps({"model": options.model, "steps": options.steps or STEPS})
    ranks = Ranks(1, f"{__package__}._digest", task, options.output / "ranks.log", VARIABLES)
    said = {name: str(value) for event in ranks.events() for name, value in event.items()}
    if "digest" not in said:
        failure = said.get("failure") or ranks.last_words()
        raise Failure(f"cannot load {options.model}: {failure} (its output is in {ranks.log})")
    return said["digest"]


def _settings(options: argparse.Namespace) -> dict[str, Any]:
    """Returns the settings that must be equal for two training runs to be comparable.

    They are Tersum's version, the model, the data, the device and the number of steps. A user's
    file is identified by its name and a hash of its content, and its data by a hash of its batches.
    """
    model, data = options.model, f"the sources of Python {platform.python_version()}"
    if model not in FIRST_RATES:
        model, data = _fingerprint(Path(model)), f"its own data ({_digest_of_task(options)})"
    return {
        "version": tersum.__version__,
        "model": model,
        "data": _fingerprint(options.data) if options.data else data,
        "device": options.device,
        "steps": options.steps or STEPS,
    }


def _check(method: Method) -> None:
    """Raises Failure if the library rejects the spec of the method's compressor or sync().

    So a typo shows before any training. The spec of DeMo is not checked here.
    """
    as_sync = {"sync": method.spec, "compressor": f"bsp|{method.spec}"}.get(method.kind)
    try:
        if as_sync:
            takes(as_sync)
    except ValueError as error:
        raise Failure(str(error).split(f"'bsp|{method.spec}': ")[-1]) from None


def _requests(options: argparse.Namespace, names: Names, first_rate: float) -> list[Request]:
    """Returns one Request for each method that the options ask for, dense AdamW and Muon first.

    If no learning rates are given for a method, its `rates` are empty, so that the best is searched
    for, or with --quick they are [first_rate]. `names` parses the specs. Raises Failure for an
    invalid spec.
    """
    specs = [*USUAL * (options.all or not options.specs), *options.specs, *OTHERS * options.all]
    by_method: dict[Any, list[float]] = {DENSE_ADAMW: [], DENSE_MUON: []}
    try:
        for request in map(names.request, specs):
            _check(request.method)
            by_method.setdefault(request.method, []).extend(request.rates)
    except ValueError as error:
        raise Failure(error) from None
    unsearched = [first_rate] * options.quick
    return [Request(method, rates or unsearched) for method, rates in by_method.items()]


def compare(options: argparse.Namespace, registry: dict[str, Any]) -> Report:
    """Runs the trainings that `options` ask for, except those already saved in --output.

    It blocks until all are trained, saves their results in the subfolder "language", and writes
    evidence.csv there. It returns a report that also covers earlier runs with the same settings.
    `registry` is the parsed output of `tersum-info --json`.

    Raises Failure if a spec is invalid, another command uses the folder, the ranks do not start, or
    an uncompressed baseline fails or diverges.
    """
    names, first_rate = Names(registry), FIRST_RATES.get(options.model, FIRST_RATE)
    requests = _requests(options, names, first_rate)
    folder = Folder(options.output / "language", _settings(options))
    with folder.locked():
        runs = folder.runs()
        for ranks in [options.ranks] if options.ranks else RANKS:
            plan = Plan(requests, ranks, options.seeds, first_rate)
            while next(plan.missing(runs), None):
                _run_job(plan, runs, folder, options, names)
        report = Report(runs, folder.settings, names, options.gbit)
        (folder.path / "evidence.csv").write_text(report.evidence(), encoding="utf-8")
    return report


def _run_job(
    plan: Plan, runs: list[Run], folder: Folder, options: argparse.Namespace, names: Names
) -> None:
    """Starts rank processes that train what `plan` wants and `runs` lacks, and waits for them.

    Each result is appended to `runs`, and saved in `folder` unless it is an error. If the processes
    exit early, the current training is appended as an error, and the rest is left for another call.
    Raises Failure if they exit before any training has begun.
    """

    def about(training: Training) -> dict[str, Any]:
        """Returns the fields with which the progress bar labels `training`."""
        spec = f"{training.method.optimizer}/{names.spec(training.method)}"
        numbers = {name: getattr(training, name) for name in ("ranks", "seed", "rate")}
        return {"task": "language", "spec": spec, **numbers}

    def finish(run: Run) -> None:
        """Appends `run` to `runs`, saves it unless it has an error, and prints its result."""
        runs.append(run)
        if "error" not in run:  # errors are not saved, so the next command tries again
            folder.add(run)
        loss = "diverges" if run.get("validation") is None else f"loss {run['progress'][-1][1]:.3f}"
        bar.expect(1 + len(list(plan.missing(runs))))
        bar.finish(about(Training.of(run)), run.get("error", loss))

    path = folder.path / "job.json"
    job = {"settings": folder.settings, "plan": plan, "runs": runs, "model": options.model}
    path.write_text(json.dumps({**job, "data": options.data}, default=str), encoding="utf-8")
    bar = Bar(0, len(list(plan.missing(runs))))
    ranks = Ranks(plan.ranks, f"{__package__}._rank", path, folder.path / "ranks.log", VARIABLES)
    has_started, failure = False, None
    for event in ranks.events():
        if "failure" in event:
            failure = failure or event["failure"].splitlines()[0]
        elif "run" in event:
            finish(event["run"])
        else:
            has_started = True
            bar.show(about(next(plan.missing(runs))), event["part"])
    path.unlink()
    if training := next(plan.missing(runs), None):
        failure = failure or ranks.last_words()
        if not has_started:
            raise Failure(f"the ranks failed to start: {failure} (their output is in {ranks.log})")
        finish({**training.fields(), "error": f"failed: {failure}"})
