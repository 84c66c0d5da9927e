"""Asks the library what presets stand for where Muon takes the gradients."""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Sequence

from .. import _output, _settings
from .._library import call
from .kept import Options

_say_once = functools.cache(_output.write)


def is_named_after_muon(kind: type) -> bool:
    """Returns whether a class or one of its bases is. Muon has many implementations."""
    return any("muon" in base.__name__.lower() for base in kind.__mro__)


def rules_for(names: Sequence[str], compressor: str, rules: str) -> tuple[str, str]:
    """Returns the rules that apply if Muon takes the gradients `names`, and a line for the user.

    These are `rules` and "" if all keep their compressors. For an empty `compressor` or `rules` the
    TERSUM_* settings apply.
    """
    if not names:
        return rules, ""
    spec = compressor or _settings.variable("TERSUM_COMPRESSOR") or "none"
    given = rules or _settings.variable("TERSUM_COMPRESSOR_RULES")
    keys, text = (ctypes.c_char_p * len(names))(*map(str.encode, names)), ctypes.c_char_p()
    call("rules_for_muon", spec.encode(), given.encode(), keys, len(keys), ctypes.byref(text))
    if not text.value:
        return rules, ""
    added = text.value.decode()
    preset = added.partition(";")[0].partition("=")[2]
    line = f"tersum: Muon needs 8 bits, so buffers with its matrices are sent with {preset}"
    return added + given, line


@functools.cache
def line_for(spec: str) -> str:
    """Returns the line of rules_for() for a valid spec, which is "" if the spec stays."""
    return rules_for(["gradient"], spec or "none", ";")[1]


def options_for(names: Sequence[str], options: Options, speaks: bool) -> Options:
    """Returns `options` with the rules of rules_for(). If this rank `speaks`, it says so once."""
    rules, line = rules_for(names, options.compressor, options.rules)
    if line and speaks:
        _say_once(line)
    return options._replace(rules=rules)
