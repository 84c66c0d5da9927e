"""Describes the models of an unchanged script for the job's summary, and prints that."""

from __future__ import annotations

import math

from .... import _settings, _summary
from ...._steps import Summary, Traffic, meter
from ...._units import bandwidth
from ..._gradients import local
from ..._link import LEAST_GAIN
from ..._trial import GATHER, REDUCE
from ..._weights import DELTA, VARIABLE, is_delta
from .. import policy, records
from ..estimates.choices import BACKEND, NONE, VARIABLES
from ..estimates.plans import Plan
from ..records import Record
from ..states import State
from .link_use import LinkUse

link_use = LinkUse()


def _main_record() -> Record:
    """Returns the model that sends most, preferably a trained one that is still alive."""

    def weight(record: Record) -> tuple[bool, bool, int]:
        size = record.plan.findings.facts.gradients.size if record.plan else 0
        return record.is_trained, record in records.living.values(), size

    return max((record for record in records.every if record.ranks), key=weight)


def _send_once(record: Record, plan: Plan) -> str:
    """Returns how the model can send its gradients only once in a step, or ""."""
    facts, mark = plan.findings.facts, f"{record.no_sync} for all but the last"
    if facts.weights is None or facts.weights.has_replicas:
        return "" if facts.owns_step else mark
    variable = f"{local.VARIABLE}={local.LOCAL}" * (plan.chosen.accumulation == NONE)
    if facts.gradients.forbids_local:
        return ""
    if facts.owns_step or facts.passes > 1:  # A framework knows which micro-batch is the last.
        return variable
    return f"{variable} with {mark}" if variable else mark


def _untimed_seconds(plan: Plan, traffic: Traffic) -> float:
    """Estimates the time of the collectives that stay with the backend, and that no meter sees."""
    facts, result = plan.findings.facts, plan.findings.result
    if result is None or facts.hosts == 1 or _settings.variable("TERSUM_EMULATE"):
        return 0
    seconds = 0.0
    if facts.gradients.on_gpus and plan.chosen.weights == NONE:
        seconds += traffic.weight_bytes * result.ring_seconds.get(GATHER, 0)
    if plan.chosen.compressor == BACKEND:
        seconds += facts.passes * facts.gradients.size * result.seconds.get(REDUCE, 0)
    return seconds


def _setup(record: Record, summary: Summary) -> _summary.Setup:
    """Returns what the decision on a model has found out."""
    assert meter.job is not None
    known = meter.job, record.hosts, record.ranks, record.on_gpus
    if (plan := record.plan) is None or meter.job.entry == "sync":  # sync() knows no hosts.
        return _summary.Setup(*known, counts_hosts=meter.job.entry != "sync")
    findings, launched = plan.findings, policy.launched
    gradients, result = findings.facts.gradients, findings.result
    link, rates = "", None
    if result is not None:
        ring = result.ring_seconds
        rates = gradients.hook_factor * ring.get(REDUCE, 0), ring.get(GATHER, ring.get(REDUCE, 0))
        if math.isfinite(findings.link_rate):
            link = f"{next(iter(result.interfaces), 'link')} at {bandwidth(findings.link_rate)}"
    follows_variables = record.state not in (State.ADAPTED, State.OWN)
    # TERSUM_AUTO has tried delta itself, and has said at the start why it is not used.
    lacks_delta = plan.chosen.weights == NONE and (launched.fixed.weights or not launched.chooses)
    delta = f"{VARIABLE}={DELTA} would send only the changes of the weights, which now take {{}}"
    return _summary.Setup(
        *known,
        link=link,
        backend=result.backend if result else "",
        backend_seconds=rates,
        untimed_seconds=_untimed_seconds(plan, summary.traffic),
        gradient_bits=8 * gradients.size / max(1, gradients.elements) or 32,
        send_once=_send_once(record, plan),
        compressor_variable=VARIABLES[0] if follows_variables and not policy.has_rules() else "",
        weights_tip=delta if lacks_delta and record.hosts > 1 else "",
        turn_off=f"unset {policy.AUTO}" if launched.chooses else "run without Tersum",
    )


def print_summary(summary: Summary) -> None:
    """Prints the summary of the steps so far."""
    record, traffic = _main_record(), summary.traffic
    setup = _setup(record, summary)
    lines = _summary.lines(setup, summary, link_use.notes(setup.senders * traffic.sent_bytes))
    is_futile = LEAST_GAIN * traffic.weight_bytes > traffic.dense_weight_bytes > 0
    if is_futile and record.hosts > 1 and is_delta(setup.job.weights):
        lines.append(f"delta saves nothing in these steps: {VARIABLE}={NONE} frees its memory")
    _summary.write(lines)
