"""Handles per-parameter compressor rules, which follow the first ";" in a method's spec."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ..._names import pattern_of


def with_rules(method: str, rules: Mapping[str, str] | None) -> str:
    """Returns the method's spec with the rules appended as ";pattern=compressor".

    Line breaks between the spec's own rules become ";".
    """
    head, separator, own = method.partition(";")
    method = head + separator + own.replace("\n", ";")
    return ";".join([method, *(f"{pattern}={spec}" for pattern, spec in (rules or {}).items())])


def _applies(rule: str, names: Collection[str]) -> bool:
    """Returns whether the pattern of a rule "pattern=compressor" matches any of `names`.

    It also returns True for a malformed rule, so that the library gets it and reports it.
    """
    pattern, equals, _ = rule.partition("=")
    pattern = pattern.strip()
    return not (equals and pattern) or any(map(pattern_of(pattern).fullmatch, names))


def check(method: str, names: Collection[str]) -> None:
    """Raises ValueError if a rule ";pattern=compressor" in the spec matches none of `names`."""
    for rule in method.split(";")[1:]:
        if not _applies(rule, names):
            raise ValueError(
                f'the rule "{rule.strip()}" matches no parameter. Names look like '
                f"{', '.join(list(names)[:3])}, and * matches any text. A tied parameter has only "
                "the name that named_parameters() gives it"
            )


def for_part(method: str, names: Collection[str]) -> str:
    """Returns the spec without those rules ";pattern=compressor" that match none of `names`."""
    head, *rules = method.split(";")
    return ";".join([head, *(rule for rule in rules if _applies(rule, names))])
