"""Resolves the arguments and variables of an entry into its policy. Only this module reads them."""

from __future__ import annotations

import dataclasses
import functools
import os
from collections.abc import Mapping
from typing import NamedTuple

from ... import _patches, _settings
from ..._communicator import _configuration
from ..._library import Error
from ..._output import Log
from .._gradients import rules as _rules
from .._gradients.rules import Choice
from .._rendezvous import problem_with_settings
from .estimates.choices import NONE, VARIABLES, Choices

AUTO, ALL_CALLS, RULES = "TERSUM_AUTO", "TERSUM_TORCH_ALL_CALLS", "TERSUM_COMPRESSOR_RULES"


def _value(name: str) -> str:
    """Returns the value of an environment variable in its usual spelling, or "" without one."""
    return _settings.variable(name)


def _word(name: str) -> str:
    """Returns that value in lower case."""
    return _value(name).lower()


def has_rules() -> bool:
    """Returns whether TERSUM_COMPRESSOR_RULES has a rule."""
    return bool(_value(RULES).strip("; "))


def is_on(name: str) -> bool:
    """Returns whether the environment variable `name` is a word for on, such as 1 or yes."""
    return bool(_settings.switch(name))


def is_verbose() -> bool:
    """Returns whether TERSUM_LOG asks for more than warnings."""
    return _word("TERSUM_LOG") in ("trace", "debug", "info")


def _others_would_wait() -> bool:
    """Returns whether the job has other ranks that nothing would end if this process exited now."""
    size = _word("WORLD_SIZE") or _word("SLURM_NTASKS") or "1"
    is_one_torchrun = "TORCHELASTIC_RUN_ID" in os.environ and size == _word("LOCAL_WORLD_SIZE")
    return size != "1" and not is_one_torchrun


@functools.cache
def _announce(problem: str) -> None:
    """Logs, once, an error that is raised only later."""
    Log().error("tersum: the job will end, because %s", problem)


def _check_variables(switches: list[str], problem: str) -> str:
    """Raises ValueError if a TERSUM_* variable is invalid, or one of `switches` is not a boolean.

    If other ranks would then wait for this one, it logs and returns the message instead, so that
    all ranks can raise it together. Without such a variable it returns "".

    problem: The message on a variable that the caller has found invalid, or "".
    """
    problem = problem or problem_with_settings(needs_secret=False)
    for name in switches:
        if not problem and _settings.switch(name) is None:
            problem = f"{name}={_word(name)} is not a boolean: use 1 or 0"
    if problem and not _others_would_wait():
        raise ValueError(problem)
    if problem:
        _announce(problem)
    return problem


@dataclasses.dataclass(frozen=True)
class Options:
    """Holds the arguments for compress() and overlap(), or the method for sync()."""

    compressor: str
    rules: Mapping[str, str]
    sync: str
    overlap: bool
    weights: str
    problem: str = dataclasses.field(default="", compare=False)  # all ranks will raise this message
    accumulation: str = ""

    @classmethod
    def of(
        cls,
        compressor: str = "",
        rules: Mapping[str, str] | None = None,
        sync: str = "",
        overlap: bool | None = None,
        weights: str = "",
        switches: tuple[str, ...] = (),
        accumulation: str = "",
        problem: str = "",
    ) -> Options:
        """Builds options from the arguments and from the environment.

        TERSUM_TORCH_SYNC applies if none of `compressor`, `rules` and `sync` is given.
        TERSUM_TORCH_OVERLAP applies if `overlap` is None and there is no sync method. Other empty
        values stay empty, and compress() reads their variables later.

        Raises ValueError if a sync method is combined with another argument, or if a TERSUM_*
        variable is invalid. In a job whose other ranks would wait for this one, the latter is left
        to all ranks, which raise it when they set a model up.

        sync: The method for sync(), such as "local:steps=16".
        overlap: Whether to call overlap() for a DDP model.
        compressor, rules, weights, accumulation: As for compress().
        switches: Further variables that must be booleans.
        problem: The message on a variable that the caller has found invalid.
        """
        if not (sync or compressor or rules):
            sync = _value("TERSUM_TORCH_SYNC")
            if sync and (overlap or weights or accumulation):
                raise ValueError(
                    f"TERSUM_TORCH_SYNC={sync} replaces the gradient exchange, so it cannot be "
                    "combined with overlap= or weights= or accumulation=: unset it, or leave these "
                    "arguments out"
                )
        reads_overlap = overlap is None and not sync
        problem = _check_variables([*switches, *["TERSUM_TORCH_OVERLAP"] * reads_overlap], problem)
        if overlap is None:
            overlap = not sync and is_on("TERSUM_TORCH_OVERLAP")
        if sync and (compressor or rules or overlap or weights or accumulation):
            raise ValueError(
                "sync= replaces the gradient exchange, so it cannot be combined with other "
                'options. Put its compressor into the method: "local:steps=16|qint:bits=4+ef"'
            )
        return cls(compressor, dict(rules or {}), sync, overlap, weights, problem, accumulation)

    @property
    def choice(self) -> Choice:
        """The compressor spec, and the rules as one string of the form "pattern=spec; ..."."""
        return Choice.of(self.compressor, self.rules)

    @property
    def written_rules(self) -> str:
        """The rules that apply, which may be those of TERSUM_COMPRESSOR_RULES."""
        return self.choice.rules or _value(RULES)

    @property
    def is_dense(self) -> bool:
        """Whether gradients are exchanged uncompressed, without sync() or rules.

        It takes TERSUM_COMPRESSOR and TERSUM_COMPRESSOR_RULES into account.
        """
        return not self.sync and self.choice.is_dense

    def __str__(self) -> str:
        """Describes the options for messages, as in "preset:lean and rules, overlapped"."""
        if self.sync:
            return f"sync {self.sync}"
        words = self.choice.spec or "no compressor"
        if self.rules or has_rules():
            words += " and rules"
        return words + ", overlapped" * self.overlap


def sync_refusal(method: str) -> ValueError:
    """Returns the error for a sync method in a program whose saves Tersum cannot foresee."""
    return ValueError(
        "TERSUM_TORCH_SYNC and sync= work only under the Trainer of Transformers or Lightning. "
        "Elsewhere Tersum cannot tell when the program saves, so a checkpoint would have the "
        "weights of only one rank. Remove the setting, and add these lines to the program:\n"
        f'    sync = tersum.torch.sync(model, optimizer, "{method}")  # before the first step\n'
        "    sync.average()  # on all ranks, before each save and after the last step"
    )


Options.__module__ = f"{__package__}.options"  # Pickles keep the name of earlier releases.


@dataclasses.dataclass(frozen=True)
class Policy:
    """Says who decides what happens to a model, and what happens if Tersum cannot do it.

    An adapter's policy has only options. Tersum then does what these say, or refuses.
    """

    options: Options
    is_launcher: bool = False  # Tersum finds the models by itself, and yields to the program.
    spec: str = ""  # the value of TERSUM_AUTO
    chooses: bool = False  # TERSUM_AUTO decides what happens to each model.
    fixed: Choices = Choices()  # what the user has set. Rules fix the compressor too.
    may_leave_alone: bool = False  # No further variable turns anything on, so nothing is refused.
    has_all_calls: bool = False  # Tersum also replaces the backends NCCL and Gloo.
    # The values of the variables that have led to `fixed`, by name. Messages name only these.
    given: Mapping[str, str] = dataclasses.field(default_factory=dict, compare=False)

    @property
    def yields_to_graphs(self) -> bool:
        """Whether a model is left alone once it is captured into a CUDA graph."""
        return self.chooses and not self.options.overlap


launched = Policy(Options("", {}, "", False, ""), is_launcher=True)  # install() replaces it.


def _problem_with(spec: str) -> str:
    """Returns why this value of TERSUM_AUTO is invalid, or else ""."""
    try:
        with _configuration({"compressor": spec}):
            return ""
    except Error as error:
        if other := problem_with_settings(needs_secret=False):
            return other
        cause = str(error).replace("TERSUM_COMPRESSOR", AUTO).rstrip(".")
        # For these words, the nearest name of a compressor would mislead.
        if _settings.switch(AUTO) is not None or spec.lower() == "auto":
            cause = f"{AUTO}={spec} is invalid, because the variable is no switch"
        return (
            f"{cause}. {AUTO} takes a compressor spec such as preset:lean, or none for only what "
            "is lossless. Unset it to turn Tersum off"
        )


def read() -> Policy:
    """Returns the launcher's policy, and makes TERSUM_AUTO's spec the default of compress().

    Raises ValueError for an invalid variable, unless the ranks must raise that together.
    """
    spec, fixed = _value(AUTO), Choices(*map(_value, VARIABLES))
    problem = _problem_with(spec) if spec else ""
    options = Options.of(switches=(ALL_CALLS,), problem=problem)
    if options.sync or not spec:
        return Policy(options, True, spec, has_all_calls=is_on(ALL_CALLS))
    if not (problem or fixed.compressor):
        options = dataclasses.replace(options, compressor=spec)
        _rules.defaults[:] = [spec]
        _patches.pending.append(_rules.defaults.clear)
    values = dict(zip(VARIABLES, fixed)) | {RULES: _value(RULES) if has_rules() else ""}
    given = {name: value for name, value in values.items() if value}
    if has_rules():
        fixed = fixed._replace(compressor=fixed.compressor or spec)
    asks = has_rules() or options.overlap or any(value not in ("", NONE) for value in fixed)
    return Policy(options, True, spec, True, fixed, not asks, is_on(ALL_CALLS), given)


class Limits(NamedTuple):
    """The library's own settings on which an estimate depends, in bytes. 0 is the default."""

    least_compressed: float  # Smaller messages are not compressed.
    slice_bytes: float
    credit_bytes: float
    delta_bytes: float


def limits() -> Limits:
    """Returns these settings as they are now, since the library reads them when it connects."""
    names = "COMPRESS_MIN", "DEVICE_SLICE", "DEVICE_CREDIT", "DELTA"
    return Limits(*(_settings.number(f"TERSUM_{name}_BYTES") for name in names))


def setting_against_rdma() -> str:
    """Returns the assignment that keeps NCCL from using RDMA, or "" if there is none."""
    if _value("NCCL_IB_DISABLE") not in ("", "0"):
        return f"NCCL_IB_DISABLE={_value('NCCL_IB_DISABLE')}"
    return f"NCCL_NET={_value('NCCL_NET')}" if _word("NCCL_NET") == "socket" else ""
