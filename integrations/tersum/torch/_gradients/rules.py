"""Holds a model's choice of compressors, and matches its rules to parameter names."""

from __future__ import annotations

import difflib
import weakref
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch.nn import Module

from ... import _settings, _unused
from ..._library import Error, InvalidArgument
from ..._names import pattern_of, without_wrappers
from ..._output import Log
from .._compressed import compressed_bytes
from .._errors import translated
from .._frameworks import framework_of
from .._frameworks.fsdp1.private import names_inside

defaults: list[str] = []  # TERSUM_AUTO's spec, for the calls of a program that name none


class Choice(NamedTuple):
    """The compression chosen for a model: a default compressor spec, and rules by parameter name.

    The rules have the syntax of TERSUM_COMPRESSOR_RULES. An empty field means that its environment
    variable applies. The rules ";" mean no rules.
    """

    compressor: str
    rules: str

    @classmethod
    def of(cls, compressor: str = "", rules: Mapping[str, str] | None = None) -> Choice:
        """Returns the choice for the arguments of compress()."""
        if defaults and not compressor:
            compressor = defaults[0]
        return cls(compressor, "; ".join(f"{name}={spec}" for name, spec in (rules or {}).items()))

    @property
    def spec(self) -> str:
        """The compressor spec that applies, or "" if neither the choice nor a variable has one."""
        return self.compressor or _settings.variable("TERSUM_COMPRESSOR")

    @property
    def is_dense(self) -> bool:
        """Whether all gradients are certain to be sent uncompressed.

        It is False if `rules` is not empty, whatever it says, or if the environment has lossy
        rules.
        """
        if self.rules or _unused.is_lossy("TERSUM_COMPRESSOR_RULES"):
            return False
        return self.spec in ("", "none")

    @property
    def can_keep_state(self) -> bool:
        """Whether the compressor or any rule keeps state, such as residuals, between steps.

        This needs no plan and no communication. It is also True for an invalid spec, which plan()
        refuses later.
        """
        rules = self.rules or _settings.variable("TERSUM_COMPRESSOR_RULES")
        specs = {self.spec, *(rule.partition("=")[2] for rule in rules.split(";"))}
        return any(_keeps_state(spec.strip()) for spec in specs if spec.strip())


def _keeps_state(spec: str) -> bool:
    """Returns whether a compressor spec keeps state between steps, or is invalid.

    It asks the compressed all-gather, which refuses exactly those.
    """
    try:
        compressed_bytes(spec, torch.empty(1, dtype=torch.float32, device="cpu"))
    except Error:
        return True
    return False


class Parent(NamedTuple):
    """Describes where a wrapped model sits inside an outer module, such as a LightningModule."""

    prefix: str  # the model's name in the parent
    matched: Collection[Rule] | None  # the rules that match in it; None if another part warns


parents: weakref.WeakKeyDictionary[Any, Parent] = weakref.WeakKeyDictionary()
_settled: set[Rule] = set()  # rules from the environment that have matched or been reported


class Rule(NamedTuple):
    """A pattern of parameter names, and the compressor spec for those that match it."""

    glob: str
    spec: str

    def matches(self, names: Iterable[str]) -> bool:
        """Returns whether the pattern matches any of the names in full. * and ? are wildcards."""
        return any(map(pattern_of(self.glob).fullmatch, names))

    def matches_module(self, names: Iterable[str], shards: int) -> bool:
        """Returns whether the pattern matches a fully_shard() module by any of its `names`.

        It must match the name itself, or all of "name[0]" to "name[shards - 1]".
        """
        return any(
            self.matches([name]) or all(self.matches([f"{name}[{one}]"]) for one in range(shards))
            for name in names
        )


@translated()
def rules_of(choice: Choice) -> list[Rule]:
    """Returns the rules of `choice` in order, or those of TERSUM_COMPRESSOR_RULES if it has "".

    Raises BackendError for a rule that is not of the form pattern=spec. Specs are not checked.
    """
    found = []
    for text in (choice.rules or _settings.variable("TERSUM_COMPRESSOR_RULES")).split(";"):
        glob, equals, spec = (word.strip() for word in text.partition("="))
        if glob and equals:
            found.append(Rule(glob, spec))
        elif text.strip():
            raise InvalidArgument(
                f"compressor rule {len(found) + 1} '{text.strip()}': write name=compressor, as in "
                "'*.bias=none'"
            )
    return found


def with_rules(choice: Choice, rules: Iterable[Rule]) -> Choice:
    """Returns `choice` with exactly these rules. Even an empty list overrides the environment."""
    return choice._replace(rules="".join(f"{glob}={spec};" for glob, spec in rules) or ";")


def for_gradients(choice: Choice, names: Sequence[str]) -> Choice:
    """Returns `choice` without the rules that match none of the gradients' `names`.

    The library would warn of them, although they may match other gradients of the model.
    """
    rules = rules_of(choice)
    return with_rules(choice, [one for one in rules if one.matches(names)]) if rules else choice


def aliases(model: Any, name: str) -> list[str]:
    """Returns all names by which a rule may refer to the model's parameter or module `name`.

    These are `name` and, if the model sits in an outer module, its full name there. Each comes with
    and without the components that FSDP, activation checkpointing or torch.compile() insert.
    """
    names = [name, f"{parents[model].prefix}.{name}"] if model in parents else [name]
    return [one for one in dict.fromkeys([*names, *map(without_wrappers, names)]) if one]


def module_aliases(model: Any, name: str) -> list[str]:
    """Returns the names by which a rule may refer to the fully_shard() module `name`.

    These are its aliases(), and also "root" for the root module, whose `name` is "".
    """
    return aliases(model, name) + ["root"] * (not name)


def parameter_names(model: Any) -> dict[str, list[str]]:
    """Maps the name under which each parameter's gradient is sent to all names that rules may use.

    A tied parameter has one entry, under its first name. A flat parameter of FSDP1 has one for each
    original parameter in it.
    """
    framework = framework_of(model)
    first: dict[Any, str] = {}
    found: dict[str, list[str]] = {}
    inner: Module = framework.module
    for name, parameter in inner.named_parameters(remove_duplicate=False):
        prefix = name.rpartition(".")[0]
        for one in [f"{prefix}.{part}".lstrip(".") for part in names_inside(parameter)] or [name]:
            own = framework.exchanged_name(one)
            own = own if names_inside(parameter) else first.setdefault(parameter, own)
            found.setdefault(own, []).extend(aliases(model, one))
    return found


def for_aliases(choice: Choice, names: Mapping[str, Sequence[str]]) -> Choice:
    """Returns `choice` with an exact-name rule after each rule that matches only by an alias.

    names: Maps each parameter's name in the exchange to its aliases, as parameter_names() does.
    """
    given, rules = rules_of(choice), []
    for rule in given:
        rules.append(rule)
        for name, others in names.items():
            if rule.matches(others) and not rule.matches([name]):
                rules.append(Rule(name, rule.spec))
    return choice if rules == given else with_rules(choice, rules)


def _matches_a_module(rule: Rule, model: Any) -> bool:
    """Returns whether the rule names a module of the model that fully_shard() was called on."""
    return any(
        rule.matches_module(module_aliases(model, name), shards)
        for name, module in model.named_modules()
        for shards in framework_of(module).shard_counts()
    )


def matching(model: Any, choice: Choice, skipped: tuple[str, ...] = ()) -> set[Rule]:
    """Returns the rules of `choice` that match any parameter or fully_shard() module of `model`.

    skipped: The prefixes of parameter names that do not count.
    """
    rules = rules_of(choice)
    known = [one for some in parameter_names(model).values() for one in some] if rules else []
    known = [one for one in known if not one.startswith(skipped)]
    return {rule for rule in rules if rule.matches(known) or _matches_a_module(rule, model)}


def report_unmatched(model: Any, choice: Choice, names: Mapping[str, Sequence[str]]) -> None:
    """Logs a warning for each rule that matches no parameter or fully_shard() module.

    Call it on one rank. A rule from the environment is checked only once per process. Of several
    models inside one outer module, only the first warns, of the rules that match in none of them.

    names: Maps each parameter's name to its aliases, as parameter_names() does.
    """
    in_parent = parents[model].matched if model in parents else ()
    if in_parent is None:
        return
    known = [alias for some in names.values() for alias in some]
    for rule in dict.fromkeys(rules_of(choice)):
        if not choice.rules:  # the environment variable applies to all models of the process
            if rule in _settled:
                continue
            _settled.add(rule)
        if not (rule in in_parent or rule.matches(known) or _matches_a_module(rule, model)):
            near = difflib.get_close_matches(rule.glob, known, 1, cutoff=0.4)
            Log().warning(
                "tersum: the compressor rule '%s=%s' matches no parameter of %s%s",
                *rule,
                type(getattr(model, "module", model)).__name__,
                f" (did you mean '{near[0]}'?)" if near else "",
            )
