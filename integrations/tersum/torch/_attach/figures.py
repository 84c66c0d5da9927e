"""Builds the figures that Hugging Face's Trainer and Lightning log beside the loss.

Nothing here communicates or waits for gradients in flight. So one rank may log alone, and logging
does not end the overlap.
"""

from __future__ import annotations

import math
import statistics
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import torch.distributed as dist

from ..._exchange.noise import noise_by_parameter
from ..._output import Log
from ..._steps import meter
from .. import _weights
from .._gradients import local
from .._weights.untrained import Gatherer
from .attachment import Attachment
from .compressed import CompressAttachment
from .estimates.choices import NONE
from .parts import Parts

SPEC = "tersum/spec"


class Entry(NamedTuple):
    """What one call of a logger gets."""

    numbers: dict[str, float]
    spec: str  # It is "" unless it differs from that of the entry before.


def _source_of(holder: Attachment | Gatherer) -> Any:
    """Returns the Source of a model, or None under sync() and after it has been closed."""
    if isinstance(holder, CompressAttachment) and not holder.handle.is_closed:
        return holder.listener.source
    return holder._source if isinstance(holder, Gatherer) else None


def _counters_of(holder: Attachment | Gatherer) -> Counter[str]:
    """Returns what a model has sent so far. Unlike statistics(), it waits for no gradient."""
    if (source := _source_of(holder)) is None:
        return Counter(holder.statistics())  # That of sync() or of a closed model never waits.
    return Counter(source.counters.read(0, source.exchanges()))


def _spec_of(holder: Attachment | Gatherer) -> str:
    """Returns how a model travels, as in "preset:lean, rules *.bias=none, weights delta"."""
    if isinstance(holder, Gatherer):
        return f"{NONE}, weights {_weights.spec_of(holder.weights) or NONE}"
    options = holder.options
    if options.sync:
        return str(options)
    further = {"rules": options.written_rules}
    if not holder.is_replicated:
        further["weights"] = _weights.spec_of(options.weights)
        source = _source_of(holder)
        if source is None or not source.local_trial_failed:
            further["accumulation"] = local.spec_of(options.accumulation)
    named = [f"{name} {value}" for name, value in further.items() if value.strip("; ")]
    return ", ".join([options.choice.spec or NONE, *named])


def _noise() -> dict[str, float]:
    """Returns the worst and the median parameter's ratio of noise to gradient, if there is one."""
    ratios = [ratio for ratio in noise_by_parameter().values() if math.isfinite(ratio)]
    return {"noise_worst": max(ratios), "noise_median": statistics.median(ratios)} if ratios else {}


def _times(steps: int) -> dict[str, float]:
    """Returns the parts of the step time, as means over the last `steps` measured steps."""
    if (summary := meter.summary(max(1, steps))) is None:
        return {}
    return {
        "waited_seconds": summary.waited_seconds,
        "compute_seconds": summary.compute_seconds,
        "exposed_seconds": summary.exposed_seconds,
        "straggler_seconds": summary.straggler_seconds,
    }


class Figures:
    """Follows the trained parts of a model through one training."""

    def __init__(self, parts: Parts, step: int) -> None:
        """Begins to count after the trainer's `step`."""
        self._parts, self._step, self._measured, self._spec = parts, step, meter.count, ""
        self._counted = weakref.WeakKeyDictionary({one: _counters_of(one) for one in parts.holders})

    def take(self, step: int) -> Entry | None:
        """Returns this rank's figures since the last entry, as means over the trainer's steps.

        It returns None if there has been no step, or if Tersum holds no trained part at present.
        """
        if step == self._step:
            return None
        try:
            counted = {one: _counters_of(one) for one in self._parts.holders}
        except dist.DistError:  # The next step raises it.
            return None
        steps, times = step - self._step, _times(meter.count - self._measured)
        new = sum(
            (now - self._counted.get(one, Counter()) for one, now in counted.items()), Counter()
        )
        self._step, self._measured = step, meter.count
        self._counted = weakref.WeakKeyDictionary(counted)
        if not counted or steps < 0:
            return None
        # As in the job's summary, only the bytes between hosts count if there are any.
        link = "link_" if any(one["link_dense_bytes"] for one in counted.values()) else ""
        is_compressed = any(
            isinstance(one, Attachment) and not one.options.is_dense for one in counted
        )
        numbers = {
            "compressed": float(is_compressed),
            "sent_bytes": new[f"{link}sent_bytes"] / steps,
            "dense_bytes": new[f"{link}dense_bytes"] / steps,
            **times,
            **(_noise() if is_compressed else {}),
        }
        before, self._spec = self._spec, " | ".join(dict.fromkeys(map(_spec_of, counted)))
        named = {f"tersum/{name}": value for name, value in numbers.items()}
        return Entry(named, "" if self._spec == before else self._spec)


def write_text(writer: Any, spec: str, step: int) -> None:
    """Gives the spec to a SummaryWriter of TensorBoard, whose Markdown would drop a rule's `*`."""
    writer.add_text(SPEC, f"`{spec}`", step)


def offer_spec(tracker: Any, write: Callable[[], object]) -> None:
    """Calls `write`, and only warns if the tracker refuses, as MLflow does a changed parameter."""
    try:
        write()
    except Exception as error:
        Log().warning("tersum: %s could not log %s: %s", type(tracker).__name__, SPEC, error)
