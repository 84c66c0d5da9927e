"""Prints the launcher's start and summary lines, and closes the Collectors at exit."""

from __future__ import annotations

import atexit
import collections
import contextlib
import functools
import multiprocessing.util
import os
import sys
import time
import weakref
from typing import Any

import torch.distributed as dist

from .... import _patches, _waits
from ... import _interruptions, _marks, _votes
from ..._attach import Attachment, groups_of, is_first_rank
from ..._attach.others import name_of, shard_groups
from ..._counters import amount
from ..._gradients.reducer import Reducer
from ..._gradients.shards import units_in
from ..._gradients.tap import all_parameters
from ..._weights import DELTA, VARIABLE, delta_spec_of, spec_of
from ..._weights.untrained import Gatherer
from ..._wrappers import is_sharded
from .. import optimizer_state, settings
from ..choices import BACKEND
from ..sizes import elements_of
from . import host, report
from .link_use import LinkUse
from .report import say
from .steps import Steps

UNTRAINED = "Tersum has seen no training step of it"

collectors: list[Any] = []
link_use, steps, neighbours = LinkUse(), Steps(), host.Neighbours()

_totals: collections.Counter[str] = collections.Counter()
_counts: list[Any] = []  # each adds a model's counters to the totals, once
_models: set[weakref.ref[Any]] = set()  # the models that the summary counts
_left_out: dict[object, str] = {}  # describes what the summary does not count
_unannounced: set[weakref.ref[Any]] = set()  # These span hosts, and no line has named them yet.
_starts: list[tuple[float, float]] = []  # the time and all waits so far, at the first such model
_failures: list[bool] = []
_signals: list[bool] = []  # not empty if a signal handler ends the program


def _count(handle: Any, weights: str, totals: collections.Counter[str]) -> None:
    """Adds the byte counters of a Reducer, Sync or Gatherer to the `totals` of an exit summary.

    It adds nothing if reading them raises DistError, or if a signal ends the program, since reading
    waits for gradients in flight.

    weights: The model's `weights` option. Unless it is delta, weight bytes are also counted on
        their own, for the advice to use delta.
    """
    if _signals:
        return
    with contextlib.suppress(dist.DistError):
        counters = handle.statistics()
        for name in "sent_bytes", "dense_bytes", "link_sent_bytes", "link_dense_bytes":
            totals[name] += counters.get(name, 0)
        if (
            isinstance(handle, (Reducer, Gatherer))
            and handle._counters
            and not delta_spec_of(weights)
        ):
            totals["link_weight_bytes"] += round(handle._counters.link_weight_bytes)


def _begin_count(
    model: Any, handle: Any, weights: str, groups: list[Any], plan: report.Plan | None
) -> bool:
    """Registers the exit handler, and adds a model to the summary of its first rank.

    Returns True on that rank, which prints the model's lines. The other ranks of its host count for
    it too. After the launcher's patches have been removed, it does nothing and returns False.

    handle: The model's Reducer, Sync or Gatherer, whose counters are read when the model is freed
        or at exit.
    weights: The model's `weights` option.
    groups: They connect the model's ranks.
    """
    if not _patches.EXIT.is_active:  # the launcher's patches have been removed
        return False
    _at_exit(os.getpid(), dist.get_rank())
    _left_out.pop(weakref.ref(model), None)
    _unannounced.discard(weakref.ref(model))
    is_first = is_first_rank(groups)
    totals = neighbours.join(plan.survey.ranks if plan else host.ranks_of(groups), is_first)
    if is_first:
        _starts[:] = _starts or [(time.monotonic(), _waits.seconds)]
        _models.add(weakref.ref(model))
        totals = _totals
    if totals is not None:
        _counts.append(weakref.finalize(model, _count, handle, weights, totals))
        _counts[-1].atexit = False
    return is_first


def _announce(model: Any, text: str) -> None:
    """Prints the first lines of a model. The blocks of one network count as one model."""
    if not report.say_of(model, text):
        _models.discard(weakref.ref(model))


def _follow(handle: Any, plan: report.Plan | None) -> None:
    """Lets the lines after the first steps and at exit use the trial of a model, if it has one."""
    if plan is not None and plan.survey.result is not None:
        link_use.begin(plan.survey.result, plan.survey.ranks_here, plan.survey.link_rate)
        plan.survey.note_setup(handle._counters)
        steps.add(handle, plan)


def note_start(attachment: Attachment, plan: report.Plan | None) -> None:
    """Announces a model that has just got compress() or sync(), and adds it to the exit summary.

    All its ranks call it, and the first prints the lines.
    """
    model: Any = attachment.model()
    if plan is not None and not attachment.options.overlap:  # There the counters would wait.
        has_estimate = plan.survey.result is not None and plan.survey.facts.hosts > 1
        steps.watch(model, attachment.optimizers, plan.survey.facts if has_estimate else None)
    weights = attachment.options.weights
    if not _begin_count(model, attachment.handle, weights, groups_of(model), plan):
        return
    _follow(attachment.handle, plan)
    _announce(model, report.announcement(attachment, plan))
    trained = [one for one in all_parameters(model) if one.requires_grad]
    plain = [one for one in trained if not hasattr(one, "full_tensor")]
    if plain and is_sharded(model) and not attachment.options.sync:
        what = f"{sum(map(elements_of, plain)):,} trained parameters of {name_of(model)}"
        _left_out[weakref.ref(model)] = f"{what} outside of fully_shard()"


def _counts_gradients(model: Any) -> bool:
    """Returns whether a model's Gatherer sees the bytes of the gradients too."""
    return is_sharded(model) and all(unit.replicas == 1 for unit in units_in(model))


def note_weights(
    model: Any, gatherer: Gatherer, plan: report.Plan | None = None, is_quiet: bool = False
) -> None:
    """Adds a model of which Tersum has only the weight all-gathers to the exit summary.

    Its first rank also announces that. Where TERSUM_AUTO has not decided it, the rank is silent if
    they are uncompressed or `is_quiet` is set.
    """
    spec = (spec_of if is_sharded(model) else delta_spec_of)(gatherer.weights)
    is_trained = plan is not None and plan.chosen.compressor == BACKEND
    groups = groups_of(model) if is_trained else shard_groups(model)
    if is_trained:
        optimizers = optimizer_state.of_model(model)
        if plan is not None and _counts_gradients(model):
            steps.watch(model, optimizers, plan.survey.facts)
        else:
            steps.watch(model, optimizers, what="its weights'")
    if not _begin_count(model, gatherer, gatherer.weights, groups, plan):
        return
    _follow(gatherer, plan)
    if plan is not None and is_trained:
        _announce(model, report.announcement_of_weights(model, plan))
        if not _counts_gradients(model):
            _left_out[weakref.ref(model)] = f"the gradients of {name_of(model)}"
    elif spec and (plan is not None or not is_quiet):
        _announce(model, report.announcement_of_untrained(model, spec, plan))


def note_left_out(model: Any, reason: str) -> None:
    """Makes the exit summary list this model as "Not counted", with `reason`."""
    _left_out[weakref.ref(model)] = f"{name_of(model)} ({reason})"
    _unannounced.discard(weakref.ref(model))


def note_unannounced(model: Any, reason: str, groups: list[Any]) -> None:
    """Does what note_left_out() does, for a model that no line has named so far.

    If its `groups` span hosts, its first rank lists it at exit even without a summary.
    """
    if is_first_rank(groups):
        note_left_out(model, reason)
        if host.are_on_several(host.ranks_of(groups)):
            _unannounced.add(weakref.ref(model))
            _at_exit(os.getpid(), dist.get_rank())


def note_earlier_passes(model: Any) -> None:
    """Makes the exit summary say that a model has gathered weights before it was counted."""
    words = f"the weights that {name_of(model)} gathered before its takeover"
    _left_out[words] = words


def note_fetched(size: int) -> None:
    """Adds `size` bytes that rank 0 has received for a checkpoint to the exit summary."""
    _totals["fetched"] += size


def note_exit(status: object = None) -> None:
    """Notes that the program has failed, if the argument of sys.exit() is not 0, None or empty.

    The process then prints no summary at exit, and does not wait for rank 0's last checkpoint. If a
    signal ends the program, with whatever status, it prints none either, and waits only briefly.
    """
    if _interruptions.is_urgent():
        _signals.append(True)
    if status:
        _failures.append(True)


def _report(rank: int, seconds: float, waited: float) -> None:
    """Prints the exit summary: the bytes of this rank's models, and how long it has waited.

    The bytes between hosts are those of the whole host, whose ranks may send unequal parts.

    seconds: The time since Tersum was applied to the first model.
    waited: The part of that time in which the rank has waited for Tersum.
    """
    steps.finish()
    link = "link_" if _totals["link_dense_bytes"] else ""
    others, missing = neighbours.add_to(_totals) if link else (0, [])
    if missing:
        _left_out["ranks"] = f"{_marks.in_words(missing)} of this host (no figures have come)"
    sent, dense = _totals[f"{link}sent_bytes"], _totals[f"{link}dense_bytes"]
    senders = "this host" if others else f"rank {rank}"
    words = f"{senders} sent {amount(sent)} in place of {amount(dense)}"
    if dense:
        words += f" ({100 * sent / dense:.1f} %)"
    if len(_models) > 1:
        words += f" for {len(_models)} models"
    if link:
        words += " between hosts"
    waiter = f"rank {rank} " if others else ""
    lines = [f"{words}, and {waiter}waited {waited:.1f} of {seconds:.1f} s for it"]
    if link:
        lines += link_use.lines(sent)
    if _totals["fetched"]:
        lines.append(f"it fetched {amount(_totals['fetched'])} for checkpoints")
    # TERSUM_AUTO has tried delta itself, and has said at the start if it does not fit.
    if 2 * (weights := _totals["link_weight_bytes"]) > sent and not settings.current.mode.chooses:
        lines.append(f"{amount(weights)} were weights: {VARIABLE}={DELTA} sends only their changes")
    say("\n".join([*lines, _not_counted()]))


def _not_counted() -> str:
    """Returns the line on what the summary leaves out, or ""."""
    return "not counted: " + "; ".join(dict.fromkeys(_left_out.values())) if _left_out else ""


@functools.cache
def _at_exit(process: int, rank: int) -> None:
    """Arranges, once, to print the summary and close the Collectors when this process exits.

    Collectors are the objects that fetch residuals for checkpoints.

    process: The current process id. A forked child does not run its parent's handler.
    """

    @functools.cache
    def end() -> None:
        """Prints this rank's summary, unless the program has failed, and closes the Collectors.

        It runs only once, and not in a forked child.
        """
        if os.getpid() != process:
            return
        has_failed = bool(_failures) or hasattr(sys, "last_value") or sys.exc_info()[0] is not None
        if not (has_failed or _signals):
            for count in _counts:
                count()
            neighbours.publish()
            if _starts:
                _report(rank, time.monotonic() - _starts[0][0], _waits.seconds - _starts[0][1])
            elif _unannounced and not _votes.has_withdrawn():  # That has had its own line.
                say(_not_counted())
        for collector in list(collectors):
            collector.close(has_failed, bool(_signals))

    atexit.register(end)
    # Children of multiprocessing may skip atexit.
    multiprocessing.util.Finalize(None, end, exitpriority=100)
