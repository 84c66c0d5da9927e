"""Describes the result of a decision in plain values, which keep no process group alive."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from ..._trial import Result
from .choices import Choices, Facts, plain_seconds, step_seconds


class Findings(NamedTuple):
    """What the ranks of a model have found out about it, and about their hosts."""

    facts: Facts
    result: Result | None  # that of the trial, if there was one
    hosts: int  # So many have ranks of the model.
    link_rate: float = math.inf  # the bytes per second of this host's link
    ranks: frozenset[int] = frozenset()
    ranks_here: int = 1  # So many of them are on this host.


class Plan(NamedTuple):
    """Says what Tersum does for a model, and what it knows of the model's link."""

    findings: Findings
    chosen: Choices
    variables: str = ""  # those that TERSUM_AUTO has chosen, for a shell
    notes: Sequence[str] = ()

    @property
    def fraction(self) -> float:
        """Tersum's time for a step's communication, over that of the job's backend."""
        facts = self.findings.facts
        return step_seconds(facts, self.chosen) / max(plain_seconds(facts), 1e-12)
