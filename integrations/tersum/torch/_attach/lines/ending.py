"""Decides when the launcher prints its start messages and the job's summary."""

from __future__ import annotations

import atexit
import collections
import contextlib
import functools
import multiprocessing.util
import os
import sys
import weakref
from typing import Any

import torch.distributed as dist

from .... import _patches, _summary, _torch_private
from ...._steps import Summary
from ...._units import amount
from ... import _interruptions, _votes
from ..._resume import replicas
from ..._weights import advice
from ..._weights.untrained import gatherer_of
from .. import boundary, policy, records
from ..attachment import attachment_of
from ..estimates.choices import NONE
from ..kinds import is_first_rank, kind_of
from ..records import Record, record_of
from ..states import State
from . import host, report, summary
from .report import Tallies, say

UNTRAINED = "Tersum has not seen it train"

# These models are decided, and wait with their lines until they learn. Only their first rank knows.
_pending: dict[Record, tuple[weakref.ref[Any], Tallies]] = {}
_counts: list[Any] = []  # each adds a model's counters to its totals, once
_schedule: list[_summary.Schedule] = []  # from the first model that this rank counts
_failures: list[bool] = []
_signals: list[bool] = []  # not empty if a signal handler ends the program


def _count(handle: Any, totals: collections.Counter[str]) -> None:
    """Adds the byte counters of a Reducer, Sync or Gatherer to the model's `totals`.

    It adds nothing if reading them raises DistError, or if a signal ends the program, since reading
    waits for gradients in flight.
    """
    if _signals:
        return
    with contextlib.suppress(dist.DistError):
        counters = handle.statistics()
        for name in "steps", "sent_bytes", "dense_bytes", "link_sent_bytes", "link_dense_bytes":
            totals[name] += counters.get(name, 0)


def say_pending(record: Record) -> None:
    """Prints a model's lines, if they have waited. The blocks of one network count as one model."""
    if record in _pending:
        record.is_counted &= report.announce(record, _pending.pop(record)[1])


def announce(model: Any, groups: list[Any]) -> None:
    """Lets the first rank of `groups` print the lines on a model's state, now or when it learns.

    A forward pass or a checkpoint leads to a decision on a teacher too. So the lines of a sharded
    model that is taken over wait until its gradients travel.
    """
    if not is_first_rank(groups):
        return
    record = record_of(model)
    _pending[record] = weakref.ref(model), report.tallies_of(model)
    if record.state is not State.TAKEN or kind_of(model).is_replicated:
        say_pending(record)
    announce_learners()


def announce_learners() -> None:
    """Prints the lines of the models whose gradients have begun to travel through Tersum."""
    for record, (reference, _) in list(_pending.items()):
        attachment = attachment_of(model) if (model := reference()) is not None else None
        if attachment.has_sent_gradients if attachment else record.counters["steps"]:
            say_pending(record)


def _announce_gathers() -> None:
    """Says what has become of the weights of the models that have not learned so far."""
    for record, (_, tallies) in _pending.items():
        plan = record.plan
        spec = plan.chosen.weights if plan and plan.findings.facts.weights else NONE
        if spec == NONE and record.weights:
            say(f"no longer compresses the weight all-gathers of {record.name}")
        had_line, record.weights = bool(record.weights), "" if spec == NONE else spec
        if record.weights and not had_line:
            report.say_of(record, tallies, report.announcement_of_gathers(record))


def before_pass(model: Any) -> None:
    """Runs before a forward pass with gradients of a decided model."""
    record = record_of(model)
    announce_learners()
    if record not in _pending and (record.state is State.TAKEN or gatherer_of(model)):
        summary.link_use.sample(record)


def _print_summary(figures: Summary) -> None:
    """Prints the summary, after the start messages that are still due."""
    announce_learners()
    _announce_gathers()
    summary.print_summary(figures)


def stop(model: Any) -> None:
    """Stops following a model, before its setup is undone."""
    announce_learners()
    _pending.pop(record_of(model), None)


def remark(model: Any, words: str) -> None:
    """Prints `words` with the model's name for {}, on its first rank, unless its lines wait."""
    announce_learners()
    if (record := record_of(model)) not in _pending and is_first_rank(kind_of(model).groups()):
        report.say_of(record, report.tallies_of(model), words.format(record.name))


def _begin_count(model: Any, handle: Any, groups: list[Any], says: bool) -> None:
    """Registers the exit handler, and lets the model's first rank announce and count it.

    Without the launcher it does nothing.

    handle: The model's Reducer, Sync or Gatherer, whose counters are read when the model is freed
        or at exit.
    groups: They connect the model's ranks.
    says: If False, the model is only counted.
    """
    if not _patches.EXIT.is_active:
        return
    _at_exit(os.getpid(), dist.get_rank())
    if not is_first_rank(groups):
        return
    record = record_of(model)
    ranks = record.plan.findings.ranks if record.plan else host.ranks_of(groups)
    record.hosts = record.plan.findings.hosts if record.plan else host.count_hosts(ranks)
    record.ranks, record.on_gpus = max(1, len(ranks)), kind_of(model).gpu() is not None
    record.no_sync = kind_of(model).framework.no_sync
    _counts.append(weakref.finalize(model, _count, handle, record.counters))
    _counts[-1].atexit = False
    _schedule[:] = _schedule or [_summary.Schedule(boundary.guarded(_print_summary))]
    if (plan := record.plan) is not None and (found := plan.findings).result is not None:
        summary.link_use.begin(found.result, found.ranks_here, found.link_rate)
        facts = found.facts._replace(copied=handle._counters.copied if handle._counters else 1)
        notes = [*plan.notes, *advice.lines_for(model, facts.gradients.on_gpus)]
        record.plan = plan._replace(findings=found._replace(facts=facts), notes=notes)
    record.is_counted = True
    if says:
        announce(model, groups)


def count_gradients(model: Any) -> None:
    """Announces a model that has just got compress() or sync(), and adds it to the exit summary.

    All its ranks call it, and the first prints the lines.
    """
    attachment, record, kind = attachment_of(model), record_of(model), kind_of(model)
    assert attachment is not None
    record.options, record.missing = (options := attachment.options), ""
    if attachment.is_first:
        names = _torch_private.backend_names(kind.groups()[0]).values()
        record.backends = tuple(dict.fromkeys(names))
        if not options.sync and (count := kind.unreduced_elements()):
            what = f"{count:,} trained parameters of {record.name}"
            record.missing = f"{what} outside of fully_shard()"
    _begin_count(model, attachment.handle, kind.groups(), says=True)


def count_weights(model: Any) -> None:
    """Does what count_gradients() does, for a model of which Tersum has only the all-gathers.

    No line announces uncompressed ones.
    """
    record, kind, gatherer = record_of(model), kind_of(model), gatherer_of(model)
    assert gatherer is not None
    is_trained, record.missing = record.state is State.ONLY_WEIGHTS, ""
    record.weights = kind.spec_of_weights(gatherer.weights)
    if is_trained and not kind.gatherer_sees_gradients():
        record.missing = f"the gradients of {record.name}" if is_first_rank(kind.groups()) else ""
    groups = kind.groups() if is_trained else kind.shard_groups()
    _begin_count(model, gatherer, groups, bool(record.weights))


def list_model(record: Record, reason: str, groups: list[Any]) -> None:
    """Makes the summary of its first rank list a model that no line has named, with `reason`.

    If its `groups` span hosts, that rank lists it at exit even without a summary.
    """
    if is_first_rank(groups):
        record.reason = reason
        record.is_unannounced = host.count_hosts(host.ranks_of(groups)) > 1
        if record.is_unannounced:
            _at_exit(os.getpid(), dist.get_rank())


def note_exit(status: object = None) -> None:
    """Notes that the program has failed, if the argument of sys.exit() is not 0, None or empty.

    The process then prints no summary at exit, and does not wait for rank 0's last checkpoint. If a
    signal ends the program, with whatever status, it prints none either, and waits only briefly.
    """
    replicas.note_exit(status)
    if _interruptions.is_urgent():
        _signals.append(True)
    if status:
        _failures.append(True)


def _report(rank: int) -> None:
    """Prints the final summary. Without optimizer steps, or on request, it prints byte totals."""
    has_summary, lines = _schedule[0].finish(), []
    totals = sum((record.counters for record in records.every), collections.Counter[str]())
    if policy.is_verbose() or not has_summary:
        has_sync = any(record.options and record.options.sync for record in records.every)
        link = "link_" if totals["link_dense_bytes"] and not has_sync else ""
        sent, dense = totals[f"{link}sent_bytes"], totals[f"{link}dense_bytes"]
        text = f"in total, rank {rank} sent {amount(sent)} instead of {amount(dense)}"
        text += f" ({100 * sent / dense:.1f} %)" if dense else ""
        if (count := sum(record.is_counted for record in records.every)) > 1:
            text += f" for {count} models"
        lines.append(text + " between hosts" * bool(link))
    if totals["fetched"]:
        lines.append(f"rank {rank} fetched {amount(totals['fetched'])} for checkpoints")
    if text := "\n".join(filter(None, [*lines, _not_counted()])):
        say(text)


def _left_out(record: Record) -> list[str]:
    """Returns what the summary does not count of a model. Each entry may be ""."""
    is_left = record.state in (State.DECLINED, State.RELEASED)
    reason = f"{policy.AUTO} skipped it" if is_left else record.reason
    earlier = f"the weights that {record.name} all-gathered before Tersum attached"
    own = f"{record.name} ({reason})" if reason else record.missing
    return [earlier if record.gathered and record.plan else "", own]


def _not_counted() -> str:
    """Returns the line on what the summary leaves out, or ""."""
    entries = [one for record in records.every for one in _left_out(record)]
    found = dict.fromkeys(filter(None, entries))
    words = "not counted: Tersum's byte counts exclude the traffic of "
    return words + "; ".join(found) if found else ""


@functools.cache
def _at_exit(process: int, rank: int) -> None:
    """Arranges, once, to print the summary when this process exits.

    process: The current process id. A forked child does not run its parent's handler.
    """

    @functools.cache
    def end() -> None:
        """Prints this rank's summary, unless the program has failed.

        It runs only once, and not in a forked child.
        """
        if os.getpid() != process:
            return
        has_failed = bool(_failures) or hasattr(sys, "last_value") or sys.exc_info()[0] is not None
        announce_learners()
        _announce_gathers()
        if not (has_failed or _signals):
            for count in _counts:
                count()
            if _schedule:
                _report(rank)
            elif any(one.is_unannounced for one in records.every) and not _votes.has_withdrawn():
                say(_not_counted())  # A withdrawal has had its own line.

    atexit.register(end)
    # Children of multiprocessing may skip atexit.
    multiprocessing.util.Finalize(None, end, exitpriority=100)
