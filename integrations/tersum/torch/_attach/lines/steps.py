"""Times a job's first steps, and says how long their bytes would take without Tersum."""

from __future__ import annotations

import contextlib
import statistics
import time
import weakref
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from .... import _torch_private, _waits
from ..._counters import duration
from ..._link import LEAST_GAIN
from ..._trial import GATHER, REDUCE
from .. import policy
from ..estimates.choices import Facts, plain_seconds
from ..estimates.plans import Plan
from ..kinds import kind_of
from . import report

_STEPS, _WARM_UP = 10, 2  # The first steps set things up, and send whole weights.
_SAME = 1.15  # Within this factor, the counted bytes bear out the estimate at the start.


def _plain_seconds(handle: Any, facts: Facts, rates: dict[str, float]) -> float:
    """Returns the backend's time for all that a Reducer or Gatherer has counted so far."""
    size = handle.statistics()["link_dense_bytes" if facts.hosts > 1 else "dense_bytes"]
    weights = handle._counters.link_dense_weight_bytes if handle._counters else 0
    gradients = (size - weights) * facts.gradients.hook_factor
    return float(gradients * rates.get(REDUCE, 0) + weights * rates.get(GATHER, 0))


def _conclusion(step: float, waited: float, plain: float, was_futile: bool) -> str:
    """Returns what follows from a job's own steps, or "" if they settle nothing.

    Without Tersum, a step takes at least as long as its bytes, and at most as long as its bytes and
    its computing in a row. The trial's time for Tersum plays no part in that.

    step, waited: The measured seconds of a step, and those in which the rank has waited in Tersum.
    plain: The backend's seconds for the bytes of a step.
    """
    if step < plain:
        return "so Tersum does save time here, in spite of the trial" if was_futile else ""
    remedy = f"unset {policy.AUTO}" if policy.launched.chooses else "run without it"
    if step + plain < LEAST_GAIN * step:
        return f"so Tersum saves under 5 % of a step here: {remedy}"
    if waited > LEAST_GAIN * plain:  # The plain job would wait for slower ranks too.
        words = f"a step waits {duration(waited)} for Tersum or for slower ranks"
        return f"{words}. To compare the times, {remedy} once"
    return ""


class Steps:
    """Follows the first model that is trained. A step ends at the forward pass after an update."""

    def __init__(self) -> None:
        self._model: weakref.ref[Any] | None = None
        self._hooks: list[Any] = []
        self._facts: Facts | None = None
        self._what = "its"
        self._is_updated, self._engine_steps, self._is_done = False, 0, False
        self._counted: list[tuple[weakref.ref[Any], Plan]] = []
        # At the end of each step: the time, all waits so far, and the plain time of all bytes.
        self._ends: list[tuple[float, float, float]] = []

    def watch(
        self, model: Any, optimizers: Sequence[Any], facts: Facts | None = None, what: str = "its"
    ) -> None:
        """Begins to follow a model, unless there is another. All ranks call it.

        facts: Those from which its first lines have estimated the time without Tersum, if any.
        what: Says whose bytes are counted.
        """
        self.stop(model)
        if self._is_done or (self._model and self._model() is not None):
            return
        self._facts, self._what = facts, what
        self._model, self._ends = weakref.ref(model), []
        self._engine_steps = kind_of(model).steps() or 0

        def note_update(*_: Any) -> None:
            """Only sets a flag, so that torch.compile() can trace it."""
            self._is_updated = True

        hooked = filter(_torch_private.takes_step_hooks, optimizers)
        self._hooks = [one.register_step_post_hook(note_update) for one in hooked]

    def stop(self, model: Any) -> None:
        """Removes its hooks, if it follows this model."""
        if self._model and self._model() is model:
            self._model = None
            while self._hooks:
                self._hooks.pop().remove()

    def add(self, handle: Any, plan: Plan) -> None:
        """Counts the bytes of a Reducer or Gatherer, on the rank that prints its lines."""
        self._counted.append((weakref.ref(handle), plan))

    def _bytes_in_seconds(self) -> float:
        """Returns how long the backend would have needed for all bytes so far."""
        seconds = 0.0
        for reference, plan in self._counted:
            facts, result = plan.findings.facts, plan.findings.result
            if (handle := reference()) is not None and result is not None:
                with contextlib.suppress(dist.DistError):  # The step itself will raise it.
                    seconds += _plain_seconds(handle, facts, result.ring_seconds)
        return seconds

    def before_forward(self, model: Any) -> None:
        """Notes the end of a step if there has been an update, and reports after the tenth."""
        is_followed = self._model is not None and self._model() is model
        if self._is_done or not (self._counted and is_followed):
            return
        if (steps := kind_of(model).steps()) is not None:
            self._is_updated, self._engine_steps = steps != self._engine_steps, steps
        if self._is_updated:
            self._is_updated = False
            self._ends.append((time.perf_counter(), _waits.seconds, self._bytes_in_seconds()))
        if len(self._ends) == _STEPS:
            self.finish()

    def finish(self) -> None:
        """Prints the medians of the steps so far, unless that is done or they are too few."""
        ends, was_done, self._is_done = self._ends[_WARM_UP - 1 :], self._is_done, True
        if was_done or len(ends) < 3:
            return
        step, waited, plain = (
            statistics.median(after - before for before, after in zip(column, column[1:]))
            for column in zip(*ends)
        )
        words = f"after {len(self._ends)} steps: {duration(step)} a step. "
        shown, correction = self._beside_estimate(plain)
        words += f"Without Tersum {self._what} bytes alone would take {duration(shown)}"
        if shown < step:
            words += ", not counting the computing"
        was_futile = any(plan.fraction >= 1 for _, plan in self._counted)
        report.say(f"{words}\n{correction}\n{_conclusion(step, waited, plain, was_futile)}")

    def _beside_estimate(self, plain: float) -> tuple[float, str]:
        """Returns the one figure for the time without Tersum, and a line if it replaces another."""
        if self._facts is None:
            return plain, ""
        first = plain_seconds(self._facts)
        if first / _SAME <= plain <= first * _SAME:
            return first, ""
        if self._facts.unit != "a step":
            return plain, ""
        return plain, f"that is for the counted bytes, and replaces the {duration(first)} above"
