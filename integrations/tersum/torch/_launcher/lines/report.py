"""Words the lines with which the launcher and TERSUM_AUTO announce a model."""

from __future__ import annotations

import collections
import math
import os
import re
import sys
import textwrap
import traceback
from typing import Any, NamedTuple

import torch
from torch.utils.weak import WeakIdKeyDictionary

from .... import _output, _torch_private
from ... import _marks, _muon_warning, _weights
from ..._attach import Attachment, groups_of, optimizers_of
from ..._attach.others import name_of
from ..._counters import amount, duration
from ..._gradients import local
from ..._gradients.tap import all_parameters
from ..._link import rate_in_words
from ..._votes import Objection, Voters
from ..._wrappers import is_fsdp1, is_sharded
from .. import choices, memory, optimizer_state, sizes
from ..choices import NONE, Choices
from ..settings import AUTO
from ..survey import Survey, voting_groups
from . import rdma

_WIDTH, _REPEAT = 120, "add these to repeat this run: "
_CASTS = {"bf16": "bfloat16", "fp16": "float16"}
_EXACT = 1e-6  # A compressor whose error in the trial is within this of none's loses nothing.

# For a parent module or an optimizer, it counts what has been said of the blocks that it has.
_said = WeakIdKeyDictionary()


class Plan(NamedTuple):
    """Says what Tersum does for a model, and what it knows of the model's link."""

    survey: Survey
    chosen: Choices
    variables: str = ""  # those that TERSUM_AUTO has chosen, for a shell
    notes: list[str] = []

    @property
    def fraction(self) -> float:
        """Tersum's time for a step's communication, over that of the job's backend."""
        facts = self.survey.facts
        return choices.step_seconds(facts, self.chosen) / max(choices.plain_seconds(facts), 1e-12)


def say(text: str) -> None:
    """Prints lines on stderr. Each begins with "tersum: ", and all but the first are indented."""
    lines: list[str] = []
    for line in text.splitlines():
        lines += textwrap.wrap(
            line,
            sys.maxsize if _REPEAT in line else _WIDTH,
            initial_indent="tersum:   " if lines else "tersum: ",
            subsequent_indent="tersum:     ",
            break_long_words=False,
            break_on_hyphens=False,
        )
    _output.write("\n".join(lines))


def _owners_of(model: Any) -> list[Any]:
    """Returns the optimizers and the running parent modules that a model of FSDP belongs to."""
    if not (is_sharded(model) or is_fsdp1(model)):
        return []
    frames = [frame for frame, _ in traceback.walk_stack(None)]
    callers = [one.f_locals.get("self") for one in frames if one.f_code.co_name == "_call_impl"]
    modules = [one for one in callers if isinstance(one, torch.nn.Module) and one is not model]
    parents = [one for one in modules if model in set(one.modules())]
    return [*parents, *optimizers_of(all_parameters(model), optimizer_state.living())]


def say_of(model: Any, text: str) -> bool:
    """Prints lines on a model, and returns True, unless another block of its network had such.

    A program may shard only the blocks of a network, which Tersum then sees as models.
    """
    first, *rest = text.splitlines()
    gist = re.sub(r"[\d.,]+( \w?B| [MG]bit)?", "", first), *(one for one in rest if _REPEAT in one)
    counts = [_said.setdefault(one, collections.defaultdict(set)) for one in _owners_of(model)]
    earlier = {other for its in counts for other in its[gist]}
    for its in counts:
        its[gist].add(id(model))
    if earlier <= {id(model)}:
        say(text)
        return True
    if len(earlier) == 1:
        say(f"does the same for the other blocks {name_of(model)} of this network")
    return False


def plan_of(attachment: Attachment) -> Plan | None:
    """Runs the trial for a model whose options the user has given. Collective.

    The trial decides nothing there, so its failure is only a note. Returns None under sync(), and
    if the ranks cannot vote.
    """
    options, model = attachment.options, attachment.model()
    if options.sync or attachment.size == 1 or _marks.without_launcher(attachment.groups or [None]):
        return None
    chosen = Choices(
        options.choice.spec or NONE,
        _weights.spec_of(options.weights) or NONE,
        local.spec_of(options.accumulation) or NONE,
    )
    try:
        voters = Voters(voting_groups(model), sizes.gpu_of(model))
        own = voters.attempt(lambda: sizes.of(model, is_trained=True))
        survey = Survey(voters, model, own, memory.gpu_room(own.gpu))
    except Objection:  # A group of torchft or of MPI has no store.
        return None
    try:
        if survey.facts.hosts > 1 or not options.is_dense:
            survey.try_out(survey.facts, [chosen], chosen)
    except Objection as objection:
        return Plan(survey, chosen, notes=[f"Warning: {objection}"])
    rdma.say_if_unused(survey)
    return Plan(survey, chosen)


def _link_of(survey: Survey) -> str:
    """Returns the interface and the rate of this host's link in brackets, or ""."""
    if survey.result is None or math.isinf(survey.link_rate):
        return ""
    return f" ({', '.join([*survey.result.interfaces[:1], rate_in_words(survey.link_rate)])})"


def comparison(survey: Survey, chosen: Choices) -> str:
    """Returns what the trial has found for choices that were not taken."""
    assert survey.result is not None
    plan, name = Plan(survey, chosen), survey.result.backend
    share = f"Tersum{_link_of(survey)} took {100 * plan.fraction:.0f} % of {name}'s time"
    return f"in the trial, {share}: {_exchange_times(plan)}"


def _exchange_times(plan: Plan) -> str:
    """Returns the trial's times for an exchange, with Tersum and without it."""
    facts = plan.survey.facts
    ours, theirs = choices.step_seconds(facts, plan.chosen), choices.plain_seconds(facts)
    return f"{duration(ours)} for {facts.unit}'s exchange, against {duration(theirs)}"


def _gradients(attachment: Attachment, plan: Plan) -> str:
    """Returns the line on a model's gradients."""
    result, options, (spec, _, accumulation) = plan.survey.result, attachment.options, plan.chosen
    gradients = plan.survey.facts.gradients
    words = f"gradients of {gradients.elements:,} parameters: "
    if options.rules or os.environ.get("TERSUM_COMPRESSOR_RULES"):
        words += "lossy where the compressor or a rule is. The trial ignores the rules"
    elif spec == NONE:
        words += "uncompressed, lossless"
    elif gradients.small_elements == gradients.elements:
        words += "uncompressed, because all their messages are small"
    elif _CASTS.get(spec) == gradients.dtype:
        words += f"uncompressed, because they are {spec} already"
    elif result is None or spec not in result.errors:
        words += "compressed, lossy"
    else:
        is_exact = "lossless" in spec and result.errors[spec] <= result.errors[NONE] + _EXACT
        words += f"{result.bits[spec]:.2g} bits each, {'lossless' if is_exact else 'lossy'}"
    return words + ("; micro-batches are summed in each host" if accumulation != NONE else "")


def _weights_line(plan: Plan) -> list[str]:
    """Returns the line on a model's weights, if they cross hosts."""
    facts, spec = plan.survey.facts, plan.chosen.weights
    if facts.weights is None:
        return []
    if not _weights.is_delta(spec):
        return [f"weights: {'uncompressed' if spec == NONE else f'{spec}, lossy'}"]
    place = "on the GPUs of" if spec == _weights.DELTA_ON_GPU else "pinned on"
    copied = choices.copied_fraction(facts, plan.chosen)
    size = amount(copied * facts.on_host(facts.weight_parts))
    where = f"{place if facts.gradients.on_gpus else 'on'} each host"
    if copied < 1:
        part = f"only the changes of {min(99, round(100 * copied))} %, lossless"
        return [f"weights: {part}; their last values take {size} {where}, and no more fit"]
    return [f"weights: only their changes, lossless; their last values take {size} {where}"]


def _trial_lines(plan: Plan, is_dense: bool) -> list[str]:
    """Returns what the trial has found, with a warning if compression does not pay."""
    result = plan.survey.result
    if result is None:
        is_futile = not (is_dense or plan.survey.facts.can_gain)
        return ["Warning: compression saves no time over shared memory"] if is_futile else []
    words = f"the trial agreed with {result.backend}, and Tersum took {100 * plan.fraction:.0f} % "
    cost = f"measured with {result.sent / 1e6:.2f} MB" if result.sent else "measured before"
    lines = [f"{words}of its time ({cost})"]
    if plan.survey.facts.hosts > 1:
        size = choices.step_bytes(plan.survey.facts, plan.chosen, result.traffic)
        sent = f"{size / 1e6:.2f} MB" if 1e6 <= size < 1e7 else amount(size)
        lines.append(f"it expects {_exchange_times(plan)}, and a host to send {sent}")
    if plan.fraction >= 1 and not is_dense:
        lines.append("Warning: compression saves no time on this link")
    return lines


def announcement_of_weights(model: Any, plan: Plan) -> str:
    """Returns the lines for a trained model whose gradients stay with the job's backend."""
    assert plan.survey.result is not None
    first = f"takes over only the weights of {name_of(model)} on {plan.survey.hosts} hosts"
    lines = [
        f"{first}{_link_of(plan.survey)}",
        f"gradients: uncompressed, through {plan.survey.result.backend}",
        *_weights_line(plan),
        *_trial_lines(plan, is_dense=True),
        *plan.notes,
        f"the results are bitwise identical to those without {AUTO}. Unset it to turn Tersum off",
    ]
    return "\n".join(lines)


def announcement_of_untrained(model: Any, spec: str, plan: Plan | None) -> str:
    """Returns the lines for a model that is not being trained, whose weights get `spec`."""
    lines = [f"takes over the weights of {name_of(model)}, which is not being trained, with {spec}"]
    if plan is not None and choices.copied_fraction(plan.survey.facts, plan.chosen) < 1:
        lines += _weights_line(plan)
    return "\n".join(lines)


def reopening(model: Any) -> str:
    """Returns the lines for a model of which the program has unfrozen much."""
    first = f"decides again on {name_of(model)}, because the program now trains more of it"
    return f"{first}\nthe earlier lines on it, and the variables in them, no longer hold"


def muon_line(attachment: Attachment, optimizers: list[Any]) -> str:
    """Returns the warning on Muon if one is due for these optimizers of a model, and else ""."""
    if attachment.options.sync:
        return ""
    return _muon_warning.once(attachment.model(), optimizers, attachment.options.choice)


def announcement(attachment: Attachment, plan: Plan | None) -> str:
    """Returns the lines for a model that has just been set up, with the decision first."""
    model, options = attachment.model(), attachment.options
    how = "without a compressor" if options.is_dense and not options.overlap else f"with {options}"
    first, lines = f"takes over {name_of(model)} {how}", []
    if plan is not None:
        hosts = plan.survey.hosts
        first += f" on {hosts} hosts{_link_of(plan.survey)}" if hosts > 1 else " on one host"
        lines += [_gradients(attachment, plan), *_weights_line(plan)]
        lines += [*_trial_lines(plan, options.is_dense), *plan.notes]
    if warning := muon_line(attachment, attachment.optimizers):
        lines.append(warning)
    names = dict.fromkeys(_torch_private.backend_names(groups_of(model)[0]).values())
    variables = plan.variables if plan is not None else ""
    if not variables or "tersum" in names:
        lines.append(f"all other calls go through {' and '.join(names)}")
    if variables:
        lines.append(f"To turn Tersum off, unset {AUTO}. Or {_REPEAT}{variables}")
    return "\n".join([first, *lines])
