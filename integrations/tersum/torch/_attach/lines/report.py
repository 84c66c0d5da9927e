"""Words the lines with which the launcher and TERSUM_AUTO announce a model."""

from __future__ import annotations

import collections
import math
import re
import shlex
import traceback
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from .... import _output
from ...._units import amount, bandwidth, duration
from ... import _weights
from ..._compressed import COMPRESSIBLE
from .. import policy
from ..estimates import choices
from ..estimates.choices import NONE, Choices
from ..estimates.plans import Findings, Plan
from ..kinds import kind_of
from ..policy import AUTO, Options
from ..records import Record
from ..sizes import GradientSizes
from ..states import State

_TURN_OFF = f"To turn Tersum off, unset {AUTO}."
_CASTS = {"bf16": "bfloat16", "fp16": "float16"}
_EXACT = 1e-6  # A compressor whose error in the trial is within this of none's loses nothing.

# For a parent module or an optimizer, it counts what has been said of the blocks that it has.
_said = WeakIdKeyDictionary()
Tallies = list[collections.defaultdict[Any, set[int]]]
# It has the variables of each trained model so far, or "" for one that no variables would repeat.
_chosen: list[str] = []


def say(text: str) -> None:
    """Prints a message of one or more lines on stderr."""
    _output.write_message(text.splitlines(), unbroken=_TURN_OFF)


def tallies_of(model: Any) -> Tallies:
    """Returns the entries of `_said` for the optimizers and running parents of a model of FSDP."""
    if not (kind := kind_of(model)).nests:
        return []
    frames = [frame for frame, _ in traceback.walk_stack(None)]
    callers = [one.f_locals.get("self") for one in frames if one.f_code.co_name == "_call_impl"]
    modules = [one for one in callers if isinstance(one, torch.nn.Module) and one is not model]
    parents = [one for one in modules if model in set(one.modules())]
    owners = [*parents, *kind.optimizers()]
    return [_said.setdefault(owner, collections.defaultdict(set)) for owner in owners]


def say_of(record: Record, counts: Tallies, text: str) -> bool:
    """Prints lines on a model, and returns True, unless another block of its network had such.

    A program may shard only the blocks of a network, which Tersum then sees as models.
    """
    first, *rest = text.splitlines()
    gist = re.sub(r"[\d.,]+( \w?B| [MG]bit)?", "", first), *(x for x in rest if _TURN_OFF in x)
    earlier = {other for its in counts for other in its[gist]}
    for its in counts:
        its[gist].add(id(record))
    if earlier <= {id(record)}:
        say(text)
        return True
    if len(earlier) == 1:
        say(f"does the same for the other {record.name} blocks of this model")
    return False


def _link_of(findings: Findings) -> str:
    """Returns the interface and the rate of this host's link in brackets, or ""."""
    if findings.result is None or math.isinf(findings.link_rate):
        return ""
    return f" ({', '.join([*findings.result.interfaces[:1], bandwidth(findings.link_rate)])})"


def comparison(findings: Findings, chosen: Choices) -> str:
    """Returns what the trial has found for some choices, with its times scaled to a step."""
    assert findings.result is not None
    plan, name, facts = Plan(findings, chosen), findings.result.backend, findings.facts
    share = f"Tersum{_link_of(findings)} took {100 * plan.fraction:.0f} % of {name}'s time"
    ours, theirs = choices.step_seconds(facts, chosen), choices.plain_seconds(facts)
    times = f"{duration(ours)} of communication per step, versus {duration(theirs)}"
    return f"in the trial, {share}: {times}"


def _incompressible(gradients: GradientSizes) -> list[str]:
    """Returns those dtypes of the gradients that no compressor takes."""
    return [name for name in gradients.dtypes if getattr(torch, name) not in COMPRESSIBLE]


def why_uncompressed(gradients: GradientSizes, spec: str) -> str:
    """Returns why the compressor `spec` would change none of these gradients, or else ""."""
    if gradients.small_elements < gradients.elements:
        return f"they are {spec} already" if [_CASTS.get(spec)] == list(gradients.dtypes) else ""
    if not (dtypes := _incompressible(gradients)):
        return "they are too small to compress"
    reason = f"{' and '.join(dtypes)} cannot be compressed"
    return reason + ", and the others are too small" * (len(dtypes) < len(gradients.dtypes))


def _gradients(options: Options, plan: Plan) -> str:
    """Returns the line on a model's gradients."""
    result, (spec, _, accumulation) = plan.findings.result, plan.chosen
    gradients = plan.findings.facts.gradients
    words = f"gradients of {gradients.elements:,} parameters: "
    dtypes = " and ".join(_incompressible(gradients))
    exception = f" except for {dtypes}" if dtypes else ""
    if options.rules or policy.has_rules():
        words += "lossy if their compressor or rule is lossy. The trial ignores the rules"
    elif spec == NONE:
        words += "uncompressed, lossless"
    elif reason := why_uncompressed(gradients, spec):
        words += f"uncompressed, because {reason}"
    elif result is None or spec not in result.errors:
        words += f"compressed{exception}, lossy"
    else:
        is_exact = "lossless" in spec and result.errors[spec] <= result.errors[NONE] + _EXACT
        words += (
            f"{result.bits[spec]:.2g} bits each{exception}, {'lossless' if is_exact else 'lossy'}"
        )
    return words + ("; micro-batches accumulate on each host" if accumulation != NONE else "")


def _weights_line(plan: Plan) -> list[str]:
    """Returns the line on a model's weights, if they cross hosts."""
    facts, spec = plan.findings.facts, plan.chosen.weights
    if facts.weights is None:
        return []
    if not _weights.is_delta(spec):
        return [f"weight all-gather: {'uncompressed' if spec == NONE else f'{spec} (lossy)'}"]
    place = " in GPU memory" if spec == _weights.DELTA_ON_GPU else " in pinned memory"
    copied = choices.copied_fraction(facts, plan.chosen)
    size = amount(copied * facts.on_host(facts.weight_parts))
    words = f"delta-encoded (lossless), {size} cache per host{place * facts.gradients.on_gpus}"
    if copied < 1:
        words = f"{min(99, round(100 * copied))} % {words}; a larger cache does not fit"
    return [f"weight all-gather: {words}"]


def _trial_lines(plan: Plan, is_dense: bool) -> list[str]:
    """Returns what the trial has found, with a warning if compression does not pay."""
    result = plan.findings.result
    if result is None:
        is_futile = not (is_dense or plan.findings.facts.can_gain)
        return ["Warning: compression saves no time over shared memory"] if is_futile else []
    share = f"Tersum took {100 * plan.fraction:.0f} % of {result.backend}'s communication time"
    cost = f"measured with {result.sent / 1e6:.2f} MB" if result.sent else "measured before"
    lines = [f"startup trial: results verified, and {share} ({cost})"]
    if policy.is_verbose():
        lines.append(comparison(plan.findings, plan.chosen))
    if plan.fraction >= 1 and not is_dense:
        lines.append("Warning: compression saves no time on this link")
    return lines


def _announcement_of_weights(name: str, plan: Plan) -> str:
    """Returns the lines for a trained model whose gradients stay with the job's backend."""
    assert plan.findings.result is not None
    first = f"takes over only the weights of {name} on {plan.findings.hosts} hosts"
    lines = [
        f"{first}{_link_of(plan.findings)}",
        f"gradients: uncompressed, through {plan.findings.result.backend}",
        *_weights_line(plan),
        *_trial_lines(plan, is_dense=True),
        *plan.notes,
        f"this model's results are bitwise identical to those without {AUTO}. "
        "Unset it to turn Tersum off",
    ]
    return "\n".join(lines)


def announcement_of_gathers(record: Record) -> str:
    """Returns the lines for a model whose weights Tersum gathers, and that sends no gradients."""
    lines, plan = [f"takes over the weights of {record.name} with {record.weights}"], record.plan
    if plan is not None and choices.copied_fraction(plan.findings.facts, plan.chosen) < 1:
        lines += _weights_line(plan)
    return "\n".join(lines)


def _repeating() -> str:
    """Returns the variables that give each trained model so far its choices, or "" if none do."""
    longest = max(_chosen, key=len, default="")
    return longest if all(f"{longest} ".startswith(f"{each} ") for each in _chosen) else ""


def _announcement(record: Record) -> str:
    """Returns the lines for a model that has got compress() or sync(), with the decision first."""
    options, plan = record.options, record.plan
    assert options is not None
    how = "without a compressor" if options.is_dense and not options.overlap else f"with {options}"
    first, lines = f"takes over {record.name} {how}", []
    if plan is not None:
        hosts = plan.findings.hosts
        first += f" on {hosts} hosts{_link_of(plan.findings)}" if hosts > 1 else " on one host"
        lines += [_gradients(options, plan), *_weights_line(plan)]
        lines += [*_trial_lines(plan, options.is_dense), *plan.notes]
    variables = plan.variables if plan is not None else ""
    if not variables or "tersum" in record.backends:
        lines.append(f"all other collectives use {' and '.join(record.backends)}")
    if variables:
        offer = f"Or add these to repeat this run: {_repeating()}"
        words = offer if _repeating() else f"Settings chosen for this model only: {variables}"
        lines.append(f"{_TURN_OFF} {words}")
    return "\n".join([first, *lines])


def line_on_state(record: Record) -> str:
    """Returns the lines that announce a model's state, or "" if only the summary names it."""
    state, name = record.state, record.name
    if state is State.WEIGHTS:
        return announcement_of_gathers(record)
    if state is State.ONLY_WEIGHTS and record.plan is not None:
        return _announcement_of_weights(name, record.plan)
    if state in (State.TAKEN, State.ADAPTED, State.OWN):  # An adapter has set the last two up.
        return _announcement(record)
    if state is State.PASSED:
        return f"does not compress the weight all-gathers of {name}, because {record.reason}"
    if state in (State.DECLINED, State.RELEASED):
        return f"leaves {name} alone and uncompressed, because {record.reason}"
    return ""


def _resumption(record: Record, now: str) -> str:
    """Returns the line for a model that resumes with the compressor `now`, if that is another."""
    if record.resumed is None or (record.resumed or NONE) == now:
        return ""
    words = f"{record.name} resumes with {'no compressor' if now == NONE else now}, but "
    if record.resumed:
        words += f"its checkpoint was trained with {record.resumed}: "
    else:
        words += "its checkpoint names no compressor. If it was trained without one, "
    variable = f"{choices.VARIABLES[0]}={shlex.quote(record.resumed or NONE)}"
    return f"{words}add {variable} to keep that setting"


def announce(record: Record, counts: Tallies) -> bool:
    """Does what say_of() does with the lines on a model's state, and on what its choices change."""
    plan = record.plan if record.state is State.TAKEN else None
    is_left = record.state in (State.ONLY_WEIGHTS, State.DECLINED, State.RELEASED)
    if not (is_left or (plan and plan.variables)):
        return say_of(record, counts, line_on_state(record))
    offered = _repeating()
    is_whole = plan and choices.copied_fraction(plan.findings.facts, plan.chosen) == 1
    _chosen.append(plan.variables if plan and is_whole else "")
    text = line_on_state(record)
    if offered and not _repeating():
        text += "\nthe variables printed above no longer repeat this run"
    is_said = say_of(record, counts, text)
    if is_said and (line := _resumption(record, plan.chosen.compressor if plan else NONE)):
        say(line)
    record.resumed = None
    return is_said
