"""Reads the options of the launcher and the adapters from arguments and environment variables."""

from __future__ import annotations

import dataclasses
import functools
import os
from collections.abc import Mapping

from ..._output import Log
from .._gradients.rules import Choice
from .._rendezvous import problem_with_settings

_ON, _OFF = ("1", "on", "true", "yes"), ("", "0", "off", "false", "no")


def _word(name: str) -> str:
    """Returns the value of an environment variable in lower case, or "" if it is not set."""
    return os.environ.get(name, "").strip().lower()


def is_on(name: str) -> bool:
    """Returns whether the environment variable `name` is 1, on, true or yes, ignoring case."""
    return _word(name) in _ON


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
        if not problem and _word(name) not in _ON + _OFF:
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
    # True if only TERSUM_AUTO asks for Tersum. What it cannot do is then left alone, not refused.
    may_leave_alone: bool = dataclasses.field(default=False, compare=False)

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
            sync = os.environ.get("TERSUM_TORCH_SYNC", "").strip()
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
        if self.rules or os.environ.get("TERSUM_COMPRESSOR_RULES"):
            words += " and rules"
        return words + ", overlapped" * self.overlap
