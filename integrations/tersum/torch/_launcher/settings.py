"""Reads the launcher's variables and TERSUM_AUTO, once."""

from __future__ import annotations

import dataclasses
import enum
import os
from typing import NamedTuple

from ... import _patches
from ..._communicator import _configuration
from ..._library import Error
from .._attach import Options
from .._gradients import rules
from .._rendezvous import problem_with_settings
from .choices import NONE, VARIABLES, Choices

AUTO, ALL_CALLS = "TERSUM_AUTO", "TERSUM_TORCH_ALL_CALLS"
_SWITCHES = ("0", "1", "true", "false", "on", "off", "yes", "no", "auto")


class Mode(enum.Enum):
    """Says who decides what happens to a model, and what happens if Tersum cannot do it."""

    BY_HAND = enum.auto()  # The launcher compresses as the variables say, or refuses.
    AUTO = enum.auto()  # Only TERSUM_AUTO is set. Tersum chooses, or leaves the model alone.
    AUTO_WITH_SETTINGS = enum.auto()  # It does what further variables ask for, or refuses.
    SYNC = enum.auto()  # TERSUM_TORCH_SYNC names a method of sync(), so nothing is chosen.

    @property
    def chooses(self) -> bool:
        """Whether TERSUM_AUTO decides what happens to each model."""
        return self in (Mode.AUTO, Mode.AUTO_WITH_SETTINGS)


class Settings(NamedTuple):
    """What the environment has said when the launcher was installed."""

    options: Options
    mode: Mode = Mode.BY_HAND
    spec: str = ""  # the value of TERSUM_AUTO
    fixed: Choices = Choices()  # those of its three variables that the user has set


current = Settings(Options("", {}, "", False, ""))


def _value(name: str) -> str:
    """Returns the value of a variable, or "" if it is not set."""
    return os.environ.get(name, "").strip()


def _problem_with(spec: str) -> str:
    """Returns why this value of TERSUM_AUTO is invalid, or else ""."""
    try:
        with _configuration({"compressor": spec}):
            return ""
    except Error as error:
        if other := problem_with_settings(needs_secret=False):
            return other
        cause = str(error).replace("TERSUM_COMPRESSOR", AUTO).rstrip(".")
        if spec.lower() in _SWITCHES:  # The nearest name of a compressor would mislead.
            cause = f"{AUTO}={spec} is invalid, because the variable is no switch"
        return (
            f"{cause}. {AUTO} takes a compressor spec such as preset:lean, or none for only what "
            "is lossless. Unset it to turn Tersum off"
        )


def read() -> Settings:
    """Reads the variables, and makes TERSUM_AUTO's spec the default of the program's own calls.

    Raises ValueError for an invalid variable, unless the ranks must raise that together.
    """
    spec, fixed = _value(AUTO), Choices(*map(_value, VARIABLES))
    problem = _problem_with(spec) if spec else ""
    options = Options.of(switches=(ALL_CALLS,), problem=problem)
    if options.sync or not spec:
        return Settings(options, Mode.SYNC if options.sync else Mode.BY_HAND, spec)
    if not (problem or fixed.compressor):
        options = dataclasses.replace(options, compressor=spec)
        rules.defaults[:] = [spec]
        _patches.pending.append(rules.defaults.clear)
    if has_rules := bool(_value("TERSUM_COMPRESSOR_RULES")):
        fixed = fixed._replace(compressor=fixed.compressor or spec)
    if has_rules or options.overlap or any(value not in ("", NONE) for value in fixed):
        return Settings(options, Mode.AUTO_WITH_SETTINGS, spec, fixed)
    return Settings(dataclasses.replace(options, may_leave_alone=True), Mode.AUTO, spec, fixed)
