"""Times each model's first steps, and says how long their bytes would take without Tersum."""

from __future__ import annotations

import contextlib
import dataclasses
import statistics
import time
import weakref
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from .... import _torch_private, _waits
from ..._counters import duration
from ..._frameworks import all_parameters
from ..._link import LEAST_GAIN
from ..._trial import GATHER, REDUCE
from ..._weights import VARIABLE, is_delta
from .. import policy
from ..estimates.choices import NONE, Facts
from ..estimates.plans import Plan
from ..kinds import kind_of
from ..optimizer_state import optimizers_of
from . import report

_STEPS, _WARM_UP = 10, 2  # The first steps set things up, and send whole weights.


def _plain_seconds(handle: Any, facts: Facts, rates: dict[str, float]) -> float:
    """Returns the backend's time for all that a Reducer or Gatherer has counted so far."""
    size = handle.statistics()["link_dense_bytes" if facts.hosts > 1 else "dense_bytes"]
    weights = handle._counters.link_dense_weight_bytes if handle._counters else 0
    gradients = (size - weights) * facts.gradients.hook_factor
    return float(gradients * rates.get(REDUCE, 0) + weights * rates.get(GATHER, 0))


def _advice(step: float, waited: float, plain: float) -> str:
    """Returns why a job's own steps speak against Tersum, or "" if they do not.

    Without Tersum, a step takes at least as long as its bytes, and at most as long as its bytes and
    its computing in a row. The trial's time for Tersum plays no part in that.

    step, waited: The measured seconds of a step, and those in which the rank has waited in Tersum.
    plain: The backend's seconds for the bytes of a step.
    """
    if step < plain:
        return ""
    remedy = f"unset {policy.AUTO}" if policy.launched.chooses else "run without it"
    if step + plain < LEAST_GAIN * step:
        return f"Tersum saves under 5 % of a step here: {remedy}"
    if waited > LEAST_GAIN * plain:  # The plain job would wait for slower ranks too.
        words = f"a step waits {duration(waited)} for Tersum or for slower ranks"
        return f"{words}. To compare the times, {remedy} once"
    return ""


@dataclasses.dataclass(eq=False)
class _Stage:
    """The steps of one model. A step ends at the forward pass after an update."""

    what: str  # says whose bytes are counted
    engine_steps: int
    hooks: list[Any] = dataclasses.field(default_factory=list)
    # Since the steps were last judged, each one's end has the result of Steps._totals().
    ends: list[tuple[float, ...]] = dataclasses.field(default_factory=list)
    is_updated: bool = False
    advice: str | None = None  # It is None until they have been judged.

    def follow(self, optimizers: Sequence[Any]) -> None:
        """Notes the updates of these optimizers."""
        for optimizer in filter(_torch_private.takes_step_hooks, optimizers):
            self.hooks.append(optimizer.register_step_post_hook(self._note_update))

    def _note_update(self, *_: Any) -> None:
        """Only sets a flag, so that torch.compile() can trace it."""
        self.is_updated = True

    def note_engine(self, model: Any) -> None:
        """Notes an update of a framework that counts them itself."""
        if (steps := kind_of(model).steps()) is not None:
            self.is_updated, self.engine_steps = steps != self.engine_steps, steps


class Steps:
    """Follows each trained model for ten steps, and longer while these speak against Tersum.

    A later stage of the training may differ, so advice against Tersum waits for the job's end.
    """

    def __init__(self) -> None:
        self._followed: weakref.WeakKeyDictionary[Any, _Stage] = weakref.WeakKeyDictionary()
        self._stages: list[_Stage] = []
        # The rank that prints a model's lines counts the bytes of its Reducer or Gatherer.
        self.counted: weakref.WeakKeyDictionary[Any, Plan] = weakref.WeakKeyDictionary()
        self._reported = -1.0  # the end of the last step that a line has covered

    def watch(self, model: Any, optimizers: Sequence[Any], what: str = "its") -> None:
        """Begins to follow a model. All ranks call it. `what` says whose bytes are counted."""
        self.stop(model)
        stage = self._followed[model] = _Stage(what, kind_of(model).steps() or 0)
        self._stages.append(stage)
        stage.follow(optimizers)

    def follow(self, optimizer: Any) -> None:
        """Notes the updates of a new optimizer, for the models that it trains."""
        for model, stage in list(self._followed.items()):
            stage.follow(optimizers_of(all_parameters(model), [optimizer]))

    def stop(self, model: Any) -> None:
        """Removes its hooks, if it follows this model."""
        for hook in self._followed.pop(model).hooks if model in self._followed else ():
            hook.remove()

    def _totals(self) -> tuple[float, ...]:
        """Returns the time, all waits, and the backend's time for all bytes so far.

        Then follow the bytes that models with delta have sent for weights, and those of a ring.
        """
        plain = sent = whole = 0.0
        for handle, plan in list(self.counted.items()):
            facts, result, counters = plan.findings.facts, plan.findings.result, handle._counters
            with contextlib.suppress(dist.DistError):  # The step itself will raise it.
                plain += _plain_seconds(handle, facts, result.ring_seconds if result else {})
            if counters and is_delta(plan.chosen.weights):
                sent += counters.link_weight_bytes + counters.link_coded_weight_bytes
                whole += counters.link_dense_weight_bytes
        return time.perf_counter(), _waits.seconds, plain, sent, whole

    def before_forward(self, model: Any) -> bool:
        """Notes the end of a step if there has been an update. Returns True after each tenth."""
        if (stage := self._followed.get(model)) is None or not self.counted:
            return False
        stage.note_engine(model)
        if stage.is_updated:
            stage.is_updated = False
            stage.ends.append(self._totals())
        if len(stage.ends) < _STEPS:
            return False
        self._judge(stage)
        if not stage.advice:
            self.stop(model)
        return True

    def _judge(self, stage: _Stage) -> None:
        """Prints the medians of a model's first steps, unless a line has covered that time."""
        every, stage.ends = stage.ends, []
        if len(ends := every[_WARM_UP - 1 :]) < 3:
            stage.advice = "" if every and stage.advice is None else stage.advice
            return
        step, waited, plain, sent, whole = (
            statistics.median(after - before for before, after in zip(column, column[1:]))
            for column in zip(*ends)
        )
        is_first, stage.advice = stage.advice is None, _advice(step, waited, plain)
        if not is_first or every[0][0] <= self._reported:
            return
        self._reported = every[-1][0]
        count = len(every) + stage.is_updated  # No forward pass follows a job's last step.
        words = f"after {count} steps: {duration(step)} a step. "
        words += f"Without Tersum {stage.what} bytes alone would take {duration(plain)}"
        if plain < step:
            words += ", not counting the computing"
        elif any(plan.fraction >= 1 for plan in self.counted.values()):
            words += "\nso Tersum does save time here, in spite of the trial"
        if LEAST_GAIN * sent > whole > 0:
            words += f"\ndelta saves nothing in these steps: {VARIABLE}={NONE} frees its memory"
        report.say(words)

    def finish(self) -> str:
        """Judges the steps so far. Returns advice against Tersum if all have led to some."""
        for model, stage in list(self._followed.items()):
            stage.note_engine(model)
        for stage in reversed(self._stages):
            self._judge(stage)
        advice = [stage.advice for stage in self._stages if stage.advice is not None]
        return advice[-1] if advice and all(advice) else ""
