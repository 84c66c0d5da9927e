"""Words why TERSUM_AUTO has not chosen something, and how the user can overrule that.

Each function gets the value of TERSUM_AUTO as `spec`, and the choices that the user has `fixed`.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence

from ..._gradients import privacy
from ..._weights import DELTA
from ..estimates import choices, memory
from ..estimates.choices import BACKEND, NONE, PLAIN, Choices, Facts
from ..estimates.plans import Findings
from ..policy import AUTO
from . import report

PRIVATE = f"{privacy.REASON}. Set {AUTO}={NONE} and no compressor to use only lossless features"


def _shortage(facts: Facts, spec: str, fixed: Choices) -> tuple[str, str]:
    """Returns what memory has ruled out, and how to overrule that. Each may be ""."""
    offers = choices.offers(facts, spec, fixed)
    wanted = offers[-1]  # What has not been tried, for lack of memory, is taken to pay.
    if all(choices.is_tried(facts, one) for one in offers):
        wanted = choices.best_of(facts._replace(host_room=math.inf), offers)
    lacking = wanted
    if not facts.seconds:
        lacking = min(offers[1:] or offers, key=functools.partial(memory.gpu_bytes, facts))
    return memory.shortage(facts, lacking, offers[0]), memory.override(facts, wanted, offers[0])


def how_to_force(facts: Facts, spec: str, fixed: Choices, override: str = "") -> str:
    """Returns how to force the compressor `spec`.

    Returns "" if that would change nothing, if the user has set a compressor, or if the advice
    `override` already sets one.
    """
    is_settled = spec == NONE or fixed.compressor or f"{choices.VARIABLES[0]}=" in override
    if is_settled or report.why_uncompressed(facts.gradients, spec):
        return ""
    return f"add {Choices(spec).as_variables(False)} to compress the gradients anyway"


def notes(facts: Facts, chosen: Choices, spec: str, fixed: Choices) -> list[str]:
    """Returns sentences on what has not been chosen, and what it would gain."""
    shortage, override = _shortage(facts, spec, fixed)
    found = [shortage, override, *memory.advice(facts, chosen, fixed)[:1]]
    if not (facts.owns_step or fixed.accumulation):
        found.append(choices.advice_on_accumulation(facts, chosen))
    is_dense = chosen.compressor in (NONE, BACKEND)
    if is_dense and spec != NONE and not (fixed.compressor or shortage):
        gain = "less than 20 % of the communication time"
        gain = gain if choices.saves_bytes(facts, spec) else "no bytes"
        found.append(f"{spec} is not used: in the trial it saved {gain}")
    if is_dense:
        found.append(how_to_force(facts, spec, fixed, override))
    with_delta = chosen._replace(weights=DELTA)
    is_open = facts.weights is not None and not (fixed.weights or shortage)
    if is_open and chosen.weights == NONE and choices.is_tried(facts, with_delta):
        name = memory.assignments(with_delta, chosen)
        found.append(f"{name} is not used: in the trial it was slower than a full all-gather")
    return [note for note in found if note]


def kept(given: Sequence[str]) -> list[str]:
    """Returns the sentence on the variables that the user has set, if there are any."""
    names = " and ".join(filter(None, [", ".join(given[:-1]), *given[-1:]]))
    return [f"{AUTO} has kept your {names}"] if given else []


def of_refusal(facts: Facts, findings: Findings, spec: str, fixed: Choices) -> str:
    """Returns why nothing has been chosen, and how the user can overrule that."""
    shortage, override = _shortage(facts, spec, fixed)
    others = [one for one in memory.fitting(facts, spec, fixed) if one != PLAIN]
    override = override if shortage else ""
    if shortage:
        reason = shortage
    elif fixed == PLAIN:
        reason = "your TERSUM_* variables turn all compression off"
    elif findings.result is not None and not others:
        reason = f"{spec} would save no bytes of its gradients"
    elif findings.result is not None:
        fastest = min(others, key=functools.partial(choices.step_seconds, facts))
        placed = memory.with_shares_on_gpu(facts, fastest, fixed)
        override = f"add {memory.assignments(placed, PLAIN)} to use Tersum anyway"
        reason = f"there is no clear speedup\n{report.comparison(findings, fastest)}"
    elif facts.hosts == 1:
        reason = "its ranks share one host"
        if not facts.gradients.on_gpus:
            reason += ", where compression is no faster than shared memory"
    else:
        reason = "it has no weights sharded across hosts, and only a compressor would save time"
    if spec == NONE and not (fixed.compressor or override):
        return f"{reason}\n{AUTO}={NONE} never chooses lossy compression"
    return "\n".join(filter(None, [reason, override, how_to_force(facts, spec, fixed, override)]))
