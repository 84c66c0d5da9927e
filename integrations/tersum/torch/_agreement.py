"""Compares the ranks' settings, as the first collective of compress(), sync() and DeMo.

Ranks with different settings would go on to different collectives, and wait for each other. The
library itself compares its own variables when the ranks connect, and the details of an exchange or
a sync method when they set it up.
"""

from __future__ import annotations

import contextlib
import contextvars
import ctypes
import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .. import _torch_private
from .._communicator import _configuration
from .._library import Error, call
from . import _groups, _marks
from ._errors import InvalidError
from ._rendezvous import problem_with_settings


class Setting(NamedTuple):
    """A setting that must be the same on all ranks of a model."""

    argument: str  # its name in the calls and adapters
    variable: str  # the environment variable that can set it too, or ""
    value: str  # as the user wrote it
    meaning: str  # what is compared, which is the same for equivalent values


class _Caller(NamedTuple):
    """What the launcher or an adapter adds to the comparison of the call that it makes."""

    problem: str = ""
    is_launcher: bool = False
    is_attached: bool = False


_IN_MARKS = {"sync": "TERSUM_TORCH_SYNC", "compressor": "TERSUM_COMPRESSOR", "auto": "TERSUM_AUTO"}
_NOBODY = _Caller()
_caller = contextvars.ContextVar("caller", default=_NOBODY)


@contextlib.contextmanager
def called_by(**fields: Any) -> Iterator[None]:
    """Returns a context in which require_same() also considers these fields.

    problem: An error message about this rank's settings, which all ranks then raise.
    is_launcher: If True, the call fails if another rank was started without the launcher.
    is_attached: If True, the launcher or an adapter makes the call, and saves the model's state.
    """
    token = _caller.set(_caller.get()._replace(**fields))
    try:
        yield
    finally:
        _caller.reset(token)


def is_called_by_launcher() -> bool:
    """Returns whether the launcher has made the present call, and not the program."""
    return _caller.get().is_launcher


def is_attached() -> bool:
    """Returns whether the launcher or an adapter has made the present call."""
    return _caller.get().is_attached


def written_out(spec: str) -> str:
    """Returns a compressor spec with all its parameters, or as it is if it is invalid."""
    text, size = ctypes.create_string_buffer(1 << 16), ctypes.c_size_t()
    try:
        with _configuration({"compressor": spec.strip() or "none"}) as config:
            call("config_agreement", config, text, len(text) - 1, ctypes.byref(size))
    except Error:
        return spec
    lines = dict(line.partition("=")[::2] for line in text.value.decode().splitlines())
    return lines.get("TERSUM_COMPRESSOR", spec)


def sync_setting(method: str) -> Setting:
    """Returns the Setting of whether a rank uses sync(). `method` is empty if it does not."""
    return Setting("sync", "TERSUM_TORCH_SYNC", method, str(bool(method)))


def difference(ranks: Iterable[tuple[int, Sequence[Setting]]]) -> str:
    """Returns a message on the first setting that differs between two ranks, or else "".

    ranks: The global rank and the settings of each. A setting that a rank lacks is not compared.
    """
    known: dict[str, tuple[int, Setting]] = {}
    for rank, settings in ranks:
        for own in settings:
            first, theirs = known.setdefault(own.argument, (rank, own))
            if own.meaning != theirs.meaning:
                variable = f", or set {own.variable} on all hosts" if own.variable else ""
                return (
                    f'rank {first} has {own.argument}="{theirs.value or "none"}", and rank {rank} '
                    f'"{own.value or "none"}": give all ranks the same {own.argument}={variable}'
                )
    return ""


def _compare(
    backend: _groups.Backend, settings: Sequence[Setting], problem: str
) -> tuple[str, str]:
    """Returns two messages on the ranks of `backend`, each of which may be empty. Collective.

    The first is a rank's problem, or else a difference in the meaning of a setting. The second is a
    difference in its spelling.
    """
    text = json.dumps([problem, settings])
    digest = int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "little")
    extremes = torch.tensor([digest, -digest], dtype=torch.int64, device="cpu")
    _groups.all_reduce(backend, extremes, "max")
    largest, negated_smallest = extremes.tolist()
    if largest == -negated_smallest:
        return problem, ""
    answers = _groups.all_gather_json(backend, [dist.get_rank(), settings, problem])
    problems = [its_problem for _, _, its_problem in answers if its_problem]
    ranks = [(rank, [Setting(*one) for one in its]) for rank, its, _ in answers]
    spelt = [(rank, [one._replace(meaning=one.value) for one in its]) for rank, its in ranks]
    return problems[0] if problems else difference(ranks), difference(spelt)


def require_same(
    groups: Iterable[dist.ProcessGroup | None],
    settings: Sequence[Setting],
    validate: Callable[[], object] = tuple,
) -> str:
    """Raises on all ranks if their settings differ, or if one has an invalid TERSUM_* variable.

    The error is a DistBackendError, and for these two causes also a ValueError. It is collective
    over each of `groups` in turn, and connects their ranks. What one group has found goes on to the
    next, so that all ranks of a mesh end together. None stands for the default group.

    Returns a message for explain() if the ranks have spelt a setting differently, or else "".

    validate: Raises if a value of this rank is invalid. The other ranks then raise its message.
    """
    caller, doubt = _caller.get(), ""
    own = caller.problem or problem_with_settings(needs_secret=False)
    failure: Exception | None = None
    try:
        validate()
    except (ValueError, Error) as error:
        failure, own = None if own else error, own or str(error)
    problem = f"rank {dist.get_rank()}: {own}" if own and dist.is_initialized() else own
    _marks.leave_own()
    for group in dict.fromkeys(one or dist.group.WORLD for one in groups):
        try:
            if caller.is_launcher and group is not None:
                _marks.require_launcher(group)
            problem, spelling = _compare(_groups.backend_of(group), settings, problem)
            doubt = doubt or spelling
        except dist.DistBackendError as error:
            if getattr(error, "code", "") != "Mismatch":
                if not isinstance(error, InvalidError | _marks.NoLauncherError):
                    raise
            elif group is not None and group.size() < dist.get_world_size():
                members = _marks.in_words(dist.get_process_group_ranks(group))
                error.args = (f"{error}. These count within the group of the {members}",)
            failure, problem = failure or error, problem or str(error)
    if problem:
        raise failure or InvalidError(problem)
    return doubt


def require_same_start(group: dist.ProcessGroup, *names: str) -> None:
    """Raises ValueError if only some launched ranks of `group` were started with a setting.

    It is not collective, so it serves where such ranks would not reach the same collective.

    names: The settings to look at, of "sync", "compressor" and "auto".
    """
    store = _marks.store_of_launcher()
    if store is None or group not in _torch_private.all_groups():
        return
    marks = _marks.read(store, dist.get_process_group_ranks(group))
    if found := difference(
        (rank, [Setting(n, _IN_MARKS[n], its[n], str(bool(its[n]))) for n in names])
        for rank, its in marks.items()
        if its.keys() >= set(names)
    ):
        raise InvalidError(found)


def require_same_variables(
    gather: Callable[[Any], list[Any]], variables: Sequence[Setting], problem: str
) -> None:
    """Does what require_same() does for variables, without connecting the ranks. Collective.

    gather: Returns the value that each rank passes to it.
    problem: The message on an invalid variable of this rank, or "".
    """
    ranks = gather([dist.get_rank(), problem, variables])
    for rank, its_problem, _ in ranks:
        if its_problem:
            raise InvalidError(f"rank {rank}: {its_problem}")
    first, _, expected = ranks[0]
    for rank, _, its in ranks:
        for (_, name, value, meaning), (_, _, other, its_meaning) in zip(expected, its):
            if meaning != its_meaning:
                raise InvalidError(
                    f'rank {first} has {name}="{value}", and rank {rank} "{other}": set it alike '
                    "on all hosts"
                )


def require_same_method(group: dist.ProcessGroup | None, method: str) -> str:
    """Does what require_same() does, for ranks that call sync() with this `method`."""
    from .._model_sync import takes  # Only jobs with sync() load this binding.

    return require_same([group], [sync_setting(method)], lambda: takes(method.partition(";")[0]))


def explain(error: Exception, doubt: str) -> None:
    """Puts `doubt` before the message of `error`, if that is a mismatch that the library has found.

    doubt: The result of require_same().
    """
    if doubt and getattr(error, "code", "") == "Mismatch":
        error.args = (f"{doubt}. {error}",)
