"""Measures how much of dense fine-tuning's improvement a compressor without state keeps.

    cmake --build BUILD --target tersum_round_trip
    fine_tuning.py BUILD [--model M] [--settings S,...] [--runs FILE] SPEC...

One process plays all hosts, with the library's codec and the optimizer of Hugging Face's Trainer:
AdamW or another --optimizer, a linear schedule, and clipping at a norm of 1. All methods see the
same batches.

Dense training doubles or halves its learning rate until both neighbours are worse. Each method
then tries these three rates with the first seed, and repeats its best with two more seeds. It
passes if it keeps 98 % of the improvement in held-out loss, or if its mean loss is no higher than
that of the worst dense seed. --rate skips the search, and runs all seeds at that rate.

Each run becomes a line of --runs, and is not repeated. So the test can be stopped and continued,
and several processes can share it by taking different settings or specs.
"""

from __future__ import annotations

import argparse
import functools
import importlib
import json
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from hosts import Codec, Hosts
from tasks import HELD_OUT_TOKENS, FineTuning, rate_factor

SEEDS = (1, 2, 3)
LEAST_KEPT = 0.98
OPTIMIZERS = ("adamw", "adafactor", "adamw_8bit")


class Setting(NamedTuple):
    """A kind of job. `rows` are those of each host in a step, and `rate` is a first guess."""

    hosts: int
    rows: int
    rate: float
    ddp: bool = False
    lora: bool = False


SETTINGS = {
    "2-hosts": Setting(2, 2, 2.5e-5),
    "8-hosts-ddp": Setting(8, 1, 5e-5, ddp=True),
    "lora": Setting(2, 2, 2e-4, lora=True),
    "large-batch": Setting(2, 16, 1e-4),
}


def make_optimizer(name: str, weights: list[torch.nn.Parameter]) -> torch.optim.Optimizer:
    """Returns the optimizer that the Trainer makes for optim=`name`."""
    optimizer: torch.optim.Optimizer
    if name == "adafactor":
        kind = importlib.import_module("transformers.optimization").Adafactor
        optimizer = kind(weights, lr=0, scale_parameter=False, relative_step=False)
    elif name == "adamw_8bit":
        optimizer = importlib.import_module("bitsandbytes.optim").AdamW8bit(weights, weight_decay=0)
    else:
        optimizer = torch.optim.AdamW(weights, weight_decay=0, fused=True)
    return optimizer


class Trainings:
    """Runs trainings, or looks up those that have run before."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options

    @functools.cached_property
    def _task(self) -> FineTuning:
        options = self._options
        return FineTuning(options.model, options.length, options.device, options.held_out)

    def _key(self, steps: int) -> dict[str, Any]:
        """Returns what tells the runs of this task from those of others."""
        named = {name: getattr(self._options, name) for name in ("model", "length", "held_out")}
        return {**named, "steps": steps}

    def before(self) -> float:
        """Returns the held-out loss of the pretrained model."""
        key = self._key(0)
        known = self._look_up(key)
        return known or self._record(key, self._task.held_out_loss(self._task.model()))

    def after(self, setting: Setting, spec: str, rate: float, seed: int) -> float:
        """Returns the held-out loss at the end of a training."""
        key = self._key(self._options.steps)
        key |= {"rows": setting.hosts * setting.rows, "lora": setting.lora, "spec": spec}
        if spec != "none":  # dense training depends only on the whole batch
            key |= {"hosts": setting.hosts, "ddp": setting.ddp}
        key |= {"rate": rate, "seed": seed}
        if self._options.optimizer != OPTIMIZERS[0]:
            key |= {"optimizer": self._options.optimizer}
        return self._look_up(key) or self._record(key, self._train(setting, spec, rate, seed))

    def _train(self, setting: Setting, spec: str, rate: float, seed: int) -> float:
        task, steps = self._task, self._options.steps
        torch.manual_seed(seed)
        model = task.model(setting.lora)
        weights = [weight for weight in model.parameters() if weight.requires_grad]
        hosts = Hosts(weights, Codec(self._options.build, spec, seed), setting.hosts, setting.ddp)
        optimizer = make_optimizer(self._options.optimizer, weights)
        for step, batch in enumerate(task.batches(seed, steps, setting.hosts * setting.rows)):
            optimizer.param_groups[0]["lr"] = rate * rate_factor(step, steps)
            hosts.backward(functools.partial(task.loss, model), batch, step)
            torch.nn.utils.clip_grad_norm_(weights, 1)
            optimizer.step()
        return task.held_out_loss(model)

    def _look_up(self, key: dict[str, Any]) -> float | None:
        path = self._options.runs
        for line in path.read_text(encoding="utf-8").splitlines() if path.exists() else []:
            run = json.loads(line)
            loss = float(run.pop("loss"))
            if run == key:
                return loss
        return None

    def _record(self, key: dict[str, Any], loss: float) -> float:
        loss = round(loss, 5)
        with self._options.runs.open("a", encoding="utf-8") as file:
            file.write(json.dumps({**key, "loss": loss}) + "\n")
        return loss


def best_rate(trainings: Trainings, setting: Setting, spec: str, middle: float) -> float:
    """Returns the best of `middle`, half of it and twice it, for the first seed."""
    rates = (middle, middle / 2, middle * 2)
    return min(rates, key=lambda rate: trainings.after(setting, spec, rate, SEEDS[0]))


def compare(trainings: Trainings, name: str, specs: Sequence[str], rate: float | None) -> None:
    """Prints a row of the table for dense training, and one for each spec."""
    setting, before = SETTINGS[name], trainings.before()
    middle = rate or setting.rate
    while rate is None and (best := best_rate(trainings, setting, "none", middle)) != middle:
        middle = best
    dense: list[float] = []
    for spec in ["none", *specs]:
        chosen = rate or best_rate(trainings, setting, spec, middle)
        losses = [trainings.after(setting, spec, chosen, seed) for seed in SEEDS]
        dense = dense or losses
        mean, improvement = statistics.mean(losses), before - statistics.mean(dense)
        kept = (before - mean) / improvement
        if spec == "none":
            result = " to ".join(
                f"{(before - x) / improvement:.1%}" for x in (max(dense), min(dense))
            )
            verdict = ""
        else:
            result = f"{kept:.1%}"
            verdict = "passes" if kept >= LEAST_KEPT or mean <= max(dense) else "**fails**"
        each = ", ".join(f"{loss:.4f}" for loss in losses)
        print(f"| {name} | `{spec}` | {chosen:g} | {each} | {result} | {verdict} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("build", type=Path)
    add("specs", nargs="*", metavar="spec")
    add("--model", default="EleutherAI/pythia-14m", help="a name or a folder")
    add("--settings", default=",".join(SETTINGS), help="some of " + ",".join(SETTINGS))
    add("--optimizer", choices=OPTIMIZERS, default=OPTIMIZERS[0], help="8 bits need bitsandbytes")
    add("--steps", type=int, default=200)
    add("--length", type=int, default=32, help="tokens of a row")
    add("--held-out", type=int, default=HELD_OUT_TOKENS, help="tokens for the loss")
    add("--rate", type=float, help="the learning rate of all methods, in place of a search")
    add("--runs", type=Path, default=Path("fine_tuning.jsonl"))
    add("--device", default="cpu", help="of the model; the codec always runs on the CPU")
    add("--threads", type=int, default=1)
    options = parser.parse_intermixed_args()
    if unknown := set(options.settings.split(",")) - set(SETTINGS):
        parser.error(f"there is no setting {min(unknown)}; there are {', '.join(SETTINGS)}")
    torch.set_num_threads(options.threads)
    trainings = Trainings(options)
    print(f"{options.model} has a held-out loss of {trainings.before():.4f} before training.\n")
    print("| setting | method | rate | loss of each seed | improvement kept | test |")
    print("|---|---|---|---|---|---|")
    for name in options.settings.split(","):
        compare(trainings, name, options.specs, options.rate)


if __name__ == "__main__":
    main()
