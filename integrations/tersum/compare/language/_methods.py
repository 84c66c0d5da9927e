"""What is compared, and which training comes next. The command and its ranks both use this."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

Run = dict[str, Any]  # the fields of a Training, and its results or "error"

OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon", "demo": "DeMo"}
MOST_RATES = 8  # that one search tries


class Method(NamedTuple):
    """An optimizer, and what keeps the ranks together."""

    optimizer: str
    kind: str  # "compressor": for compress(); "sync": for sync(); "optimizer": it sends by itself
    spec: str  # of a preset: what it stands for, so that results outlive a change of its values

    @classmethod
    def of(cls, run: Run) -> Method:
        return cls(run["optimizer"], run["kind"], run["spec"])


DENSE_ADAMW = Method("adamw", "compressor", "none")
DENSE_MUON = Method("muon", "compressor", "none")


class Request(NamedTuple):
    """A method of the command line."""

    method: Method
    rates: Sequence[float]  # to choose from; none: search


class Training(NamedTuple):
    """One run of a method."""

    method: Method
    ranks: int
    seed: int
    rate: float

    @classmethod
    def of(cls, run: Run) -> Training:
        return cls(Method.of(run), run["ranks"], run["seed"], run["rate"])

    def fields(self) -> Run:
        return {**self.method._asdict(), "ranks": self.ranks, "seed": self.seed, "rate": self.rate}


class Names:
    """Between methods and their names. registry: what `tersum-info --json` prints."""

    def __init__(self, registry: dict[str, Any]) -> None:
        self._compressors = {one["name"] for one in registry["compressors"]}
        self._presets = {
            f"preset:{one['name']}": (kind, one["spec"])
            for kind, key in (("compressor", "presets"), ("sync", "sync_presets"))
            for one in registry[key]
        }

    def request(self, text: str) -> Request:
        """Reads [OPTIMIZER/]SPEC[@RATE,...]. An optimizer alone is its dense training."""
        name, has_rates, rates = text.strip().partition("@")
        optimizer, has_optimizer, spec = name.partition("/")
        if optimizer not in OPTIMIZERS:
            if has_optimizer and optimizer.isalnum():
                raise ValueError(f"{text}: the optimizers are {', '.join(OPTIMIZERS)}")
            optimizer, spec = "adamw", name
        if optimizer == "demo":
            demo_arguments(spec)
            method = Method(optimizer, "optimizer", spec)
        else:
            spec = spec or "none"
            if re.split(r"[:|]", spec)[0] in ("adpsgd", "asp", "ssp"):
                raise ValueError(
                    f"{spec} lets ranks go at their own pace, and this task tests all at the same "
                    "step: compare it with --sync, without --tasks"
                )
            method = Method(optimizer, *self._presets.get(spec, (self._kind(spec), spec)))
        return Request(method, _rates(text, rates) if has_rates else ())

    def _kind(self, spec: str) -> str:
        """A misspelt compressor counts as one, so that its error names the right word."""
        for name, (kind, _) in self._presets.items():
            if spec.startswith(name):
                return kind
        name = re.split(r"[:|+]", spec)[0]
        is_compressor = difflib.get_close_matches(name, self._compressors, cutoff=0.85)
        return "compressor" if is_compressor else "sync"

    def spec(self, method: Method) -> str:
        """As a program has it."""
        if method.kind == "optimizer":
            words = (f"{name}={value!r}" for name, value in demo_arguments(method.spec).items())
            return "DeMo(" + ", ".join(words).replace("'", '"') + ")"
        same = (name for name, meaning in self._presets.items() if meaning == method[1:])
        return next(same, method.spec)


def _rates(text: str, rates: str) -> list[float]:
    try:
        numbers = [float(rate) for rate in rates.split(",")]
    except ValueError:
        numbers = [math.nan]
    if not all(0 < number < math.inf for number in numbers):
        raise ValueError(f"{text}: behind '@' stand learning rates above 0, as @0.004,0.008")
    return numbers


def demo_arguments(spec: str) -> dict[str, Any]:
    """For tersum.torch.DeMo, from "k=16,update=orthogonal"."""
    types = {"k": int, "beta": float, "alpha": float, "update": str, "average": str}
    try:
        pairs = [pair.split("=") for pair in spec.split(",") if pair]
        return {name: types[name](value) for name, value in pairs}
    except (KeyError, ValueError):
        raise ValueError(
            f"demo/{spec}: DeMo takes {', '.join(types)}, as in demo/k=16,update=orthogonal"
        ) from None


def tried_rates(runs: Sequence[Run], method: Method, ranks: int) -> dict[float, float]:
    """The validation loss of seed 1 by rate; infinite where the training has diverged."""
    return {
        run["rate"]: math.inf if run["validation"] is None else run["validation"]
        for run in runs
        if "error" not in run and Training.of(run)[:3] == (method, ranks, 1)
    }


def best_rate(losses: dict[float, float]) -> float:
    """The smallest of equally good ones."""
    return min(sorted(losses), key=losses.__getitem__)


class Plan(NamedTuple):
    """All that a command asks for with one number of ranks."""

    requests: Sequence[Request]
    ranks: int
    seeds: int
    first_rate: float  # where a search begins

    def missing(self, runs: Sequence[Run]) -> Iterator[Training]:
        """What `runs` lack. Only the first is certain: its result may change what follows."""
        done = {Training.of(run) for run in runs}
        failed = {Training.of(run)[:2] for run in runs if "error" in run}
        for seed in range(1, self.seeds + 1):
            for request in self.requests:
                if (request.method, self.ranks) not in failed:
                    rates = self._rates(request, runs, seed)
                    wanted = (Training(request.method, self.ranks, seed, rate) for rate in rates)
                    yield from (training for training in wanted if training not in done)

    def _rates(self, request: Request, runs: Sequence[Run], seed: int) -> Sequence[float]:
        """Seed 1 searches: it goes on until half and twice the best rate are both worse."""
        losses = tried_rates(runs, request.method, self.ranks)
        if request.rates:
            losses = {rate: losses.get(rate, math.inf) for rate in request.rates}
        best = best_rate(losses) if losses else self._start(request.method, runs)
        if seed > 1:
            return [best]
        if request.rates or len(losses) >= MOST_RATES:
            return request.rates
        return [best / 2] if losses.get(best) == math.inf else [best, best * 2, best / 2]

    def _start(self, method: Method, runs: Sequence[Run]) -> float:
        """The best rate with another number of ranks, if there is one."""
        others = (tried_rates(runs, method, ranks) for ranks in sorted({r["ranks"] for r in runs}))
        return next((best_rate(losses) for losses in others if losses), self.first_rate)
