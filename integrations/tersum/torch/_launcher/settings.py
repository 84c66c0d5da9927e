"""Reads the launcher's variables and TERSUM_AUTO, once."""

from __future__ import annotations

import dataclasses
import os
from typing import NamedTuple

from ... import _unused
from ..._communicator import _configuration
from ..._library import Error
from .._attach import Options
from .._rendezvous import problem_with_settings
from .choices import NONE, VARIABLES, Choices

AUTO, ALL_CALLS = "TERSUM_AUTO", "TERSUM_TORCH_ALL_CALLS"
_SWITCHES = ("0", "1", "true", "false", "on", "off", "yes", "no", "auto")


class Settings(NamedTuple):
    """What the environment has said when the launcher was installed."""

    options: Options
    spec: str = ""  # the value of TERSUM_AUTO
    fixed: Choices = Choices()  # those of its three variables that the user has set
    has_rules: bool = False

    @property
    def chooses(self) -> bool:
        """Whether TERSUM_AUTO decides what happens to each model."""
        return bool(self.spec) and not self.options.sync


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
    if not (spec := _value(AUTO)):
        return Settings(Options.of(switches=(ALL_CALLS,)))
    fixed = Choices(*map(_value, VARIABLES))
    if fixed.compressor in ("", os.environ.get(_unused.EXPORTED)):
        fixed = fixed._replace(compressor="")
        os.environ.pop("TERSUM_COMPRESSOR", None)
    problem = _problem_with(spec)
    if not (problem or fixed.compressor or _value("TERSUM_TORCH_SYNC")):
        os.environ["TERSUM_COMPRESSOR"] = os.environ[_unused.EXPORTED] = spec
    options = Options.of(switches=(ALL_CALLS,), problem=problem)
    if has_rules := bool(_value("TERSUM_COMPRESSOR_RULES")):
        fixed = fixed._replace(compressor=fixed.compressor or spec)
    asks = [has_rules, options.sync, options.overlap]
    asks += [value not in ("", NONE) for value in fixed]
    return Settings(
        dataclasses.replace(options, may_leave_alone=not any(asks)), spec, fixed, has_rules
    )
