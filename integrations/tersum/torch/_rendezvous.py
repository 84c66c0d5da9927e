"""Distributes Tersum's rendezvous token (the ticket) to a group's ranks through PyTorch's store.

The store outlives a job: torchrun keeps it over restarts, and so does a second
init_process_group(). So a rank accepts only a ticket that comes with its own fresh random number.

1. Rank 0 writes a fresh number under CALL.
2. Each other rank writes that number and its own under HERE, and again if CALL changes.
3. When all have answered the present call, rank 0 writes the ticket and their numbers under CALL.

A rank that cannot join adds an error message to its answer. That message then replaces the ticket,
and all ranks raise it. Rank 0 first waits until the others have read it, as it may hold the store.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from urllib.parse import quote, unquote

import torch.distributed as dist

from .. import _settings
from .._communicator import _configuration, make_ticket
from .._library import Error
from ._errors import InvalidError, translated

Settings = dict[str, str]

_CALL, _HERE = "tersum/call", "tersum/here/{}"
_PROBLEM = "!"  # the prefix of an error message
_HEARD, _HEARING_SECONDS = "heard", 5.0  # the answer to an error message, and the wait for it
_DAY = 86_400.0  # seconds: the largest timeout that a setting accepts
_JOIN_SECONDS = 20.0  # the time to connect, once all ranks have answered
# For members that the launcher knows nothing of: they may be on other hosts.
_ANYWHERE = {"TERSUM_LOCAL_RANK": "0", "TERSUM_LOCAL_SIZE": "1"}

# Each is called about once a second with the time that a handshake has waited, and may raise.
watchers: list[Callable[[float], None]] = []


class _Handshake:
    """Passes a rendezvous token (the ticket) from rank 0 to the other ranks through a store.

    Each rank has one such object. The module's docstring describes the steps.
    """

    def __init__(self, store: dist.Store, size: int, timeout: float) -> None:
        """Prepares a handshake of `size` ranks, which times out `timeout` seconds from now."""
        self._store, self._size, self._timeout = store, size, timeout
        self._begin = time.monotonic()

    def _values(self, key: str, of_rank: int) -> Iterator[str]:
        """Yields the key's current value again and again, with a short pause each time.

        Raises DistBackendError at the handshake's deadline. The message blames `of_rank`, the rank
        that should write the key. The store's own timeout does not apply, because it does not
        follow the group's.
        """
        late = (
            f"rank {of_rank} of {self._size} has not joined the process group within "
            f"{self._timeout:g} s"
        )
        pause, watched, exists = 0.001, 0.0, False
        while True:
            if exists := exists or self._store.check([key]):
                yield self._store.get(key).decode(errors="replace")
            waited = time.monotonic() - self._begin
            if waited > self._timeout:
                raise dist.DistBackendError(late + ", or waits for another rank" * (of_rank == 0))
            if waited > watched + 1:
                watched = waited
                for watcher in watchers:
                    watcher(waited)
            time.sleep(pause)
            pause = min(1.5 * pause, 0.02 + self._size / 2000)

    def lead(self, conclude: Callable[[list[str]], str], words: str) -> str:
        """Runs on rank 0: waits until all ranks have answered, then publishes and returns a result.

        If that starts with "!", it also waits until they have read it. Raises DistBackendError if a
        rank is late.

        conclude: Makes the result, which has no blank, from the `words` of all ranks.
        """
        call = secrets.token_hex(8)
        self._store.set(_CALL, call)
        numbers, said = [], [words]
        for rank in range(1, self._size):
            answers = self._values(_HERE.format(rank), rank)
            number, _, theirs = next(a for a in answers if a.startswith(call)).partition(" ")
            numbers.append(number[len(call) :])
            said.append(theirs)
        ticket = conclude(said)
        self._store.set(_CALL, " ".join([ticket, *numbers]))
        end = time.monotonic() + _HEARING_SECONDS
        for rank in range(1, self._size) if ticket.startswith(_PROBLEM) else ():
            answers = self._values(_HERE.format(rank), rank)
            next(a for a in answers if a == _HEARD or time.monotonic() > end)
        return ticket

    def answer(self, rank: int, words: str) -> str:
        """Runs on the other ranks: reports `words` to rank 0, and returns its result.

        Raises DistBackendError at the deadline.
        """
        own, answered = secrets.token_hex(8), None
        for value in self._values(_CALL, 0):
            first, *numbers = value.split(" ")
            if own in numbers:
                break
            if first != answered:
                self._store.set(_HERE.format(rank), f"{first}{own} {words}")
                answered = first
        if first.startswith(_PROBLEM):
            self._store.set(_HERE.format(rank), _HEARD)
        return first


def _address_of(store: dist.Store) -> str | None:
    """Returns "host:port" of a TCPStore, where rank 0 usually runs; None for other stores."""
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    if not isinstance(store, dist.TCPStore) or not store.host or not store.port:
        return None
    host = store.host.strip("[]")
    return f"[{host}]:{store.port}" if ":" in host else f"{host}:{store.port}"


def problem_with_settings(needs_secret: bool = True) -> str:
    """Returns an error message if the TERSUM_* environment variables are invalid, and else "".

    needs_secret: Whether TERSUM_ENCRYPT=tls without TERSUM_SECRET counts as invalid.
    """
    try:
        with _configuration({}):
            pass
    except Error as error:
        return str(error)
    is_encrypted = _settings.variable("TERSUM_ENCRYPT") == "tls"
    if needs_secret and is_encrypted and not _settings.variable("TERSUM_SECRET"):
        return (
            "TERSUM_ENCRYPT=tls needs TERSUM_SECRET on all ranks: without it the key would be in "
            "PyTorch's store, which anybody can read"
        )
    return ""


def keywords_of(settings: Settings) -> dict[str, str]:
    """Converts settings into keyword arguments of Communicator(): TERSUM_RANK becomes `rank`."""
    return {name.removeprefix("TERSUM_").lower(): value for name, value in settings.items()}


@translated()
def _make_ticket(settings: Settings) -> str:
    """Returns a new rendezvous token for a job with these settings. Only rank 0 calls it."""
    return str(make_ticket(**keywords_of(settings)))


def _defaults(store: dist.Store, size: int, timeout: float) -> Settings:
    """Returns default TERSUM_* settings for a group, except those that the environment sets.

    They are the timeouts for joining and for heartbeats, which follow from the group's `timeout` in
    seconds and its `size`, and rank 0's address, if `store` is a TCPStore.
    """

    def milliseconds(seconds: float) -> str:
        """Returns the time as a string of whole milliseconds, limited to between 1 ms and a day."""
        return str(max(1, int(1000 * min(seconds, _DAY))))

    defaults = {
        "TERSUM_JOIN_TIMEOUT_MS": milliseconds(min(timeout, _JOIN_SECONDS + size / 20)),
        # As with Gloo, a rank in a debugger counts as lost only once a call would time out.
        "TERSUM_HEARTBEAT_TIMEOUT_MS": milliseconds(max(timeout, 5)),
        "TERSUM_ROOT": _address_of(store),
    }
    return {name: v for name, v in defaults.items() if v and not _settings.variable(name)}


def reconfigure_settings(store: dist.Store, size: int, timeout: float) -> Settings:
    """Returns the TERSUM_* settings that a group with enable_reconfigure=True always connects with.

    They are default timeouts and rank 0's address, with local rank 0 and local size 1, because the
    ranks may be on any hosts. `timeout` is in seconds. It is not collective. Raises
    DistBackendError if the TERSUM_* environment variables are invalid.
    """
    if problem := problem_with_settings():
        raise InvalidError(problem)
    return {**_defaults(store, size, timeout), **_ANYWHERE}


def meet_anywhere(
    store: dist.Store, rank: int, size: int, timeout: float, subgroup: str
) -> Settings:
    """Runs rendezvous() for ranks that were not started together, as in torchft. Collective.

    It takes and returns what rendezvous() does, but sets the local rank to 0 and the local size to
    1, whatever the environment says. _backend/module.cpp looks it up by this name.
    """
    return rendezvous(store, rank, size, timeout, subgroup, _ANYWHERE)


def rendezvous(
    store: dist.Store,
    rank: int,
    size: int,
    timeout: float,
    subgroup: str,
    more: Settings | None = None,
) -> Settings:
    """Agrees on a rendezvous token through `store`, and returns this rank's TERSUM_* settings.

    The settings hold the token, rank, size and timeouts, with which the caller then connects. It is
    collective and blocks, unless `size` is 1, which needs no token.

    timeout: How many seconds to wait for the other ranks.
    subgroup: A suffix for the job's name, which gives it metrics files of its own; or empty.
    more: Further settings to include, which override the defaults.

    Raises DistBackendError if a rank is late, or has invalid TERSUM_* environment variables.
    """
    settings = {**_defaults(store, size, timeout), **(more or {})}
    settings.update(TERSUM_RANK=str(rank), TERSUM_SIZE=str(size))
    if subgroup:  # its metrics get files of their own
        settings["TERSUM_JOB"] = f"{_settings.variable('TERSUM_JOB') or 'default'}-{subgroup}"[
            -256:
        ]
    problem = problem_with_settings(needs_secret=size > 1)
    if size == 1 and problem:
        raise InvalidError(problem)
    if size == 1:
        return settings
    named = dist.get_rank() if dist.is_initialized() and more is None else rank
    encoded = _PROBLEM + quote(f"rank {named}: {problem}", errors="replace") if problem else ""
    handshake, failures = _Handshake(store, size, timeout), []

    def conclude(problems: list[str]) -> str:
        """Returns the first rank's error message, or else a new ticket."""
        try:
            return next(filter(None, problems), "") or _make_ticket(settings)
        except dist.DistBackendError as error:  # The others would wait until their timeout.
            failures.append(error)
            return _PROBLEM + quote(f"rank {named}: {error}", errors="replace")

    try:
        if rank == 0:
            ticket = handshake.lead(conclude, encoded)
        else:
            ticket = handshake.answer(rank, encoded)
    except dist.DistError:
        if not encoded:
            raise
        ticket = encoded
    if failures:
        raise failures[0]
    if ticket.startswith(_PROBLEM):
        raise InvalidError(unquote((encoded or ticket).removeprefix(_PROBLEM)))
    return {**settings, "TERSUM_TICKET": ticket}
