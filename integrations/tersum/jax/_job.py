"""Holds this process's communicator, and checks that all ranks make the same calls."""

from __future__ import annotations

import atexit
import contextlib
import hashlib
import itertools
import threading
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from .._communicator import Communicator
from .._library import Error, InvalidArgument, Mismatch
from .._xla.private import wait_for_calls

AGREED_BYTES = 8  # what agree() sends to each other rank
_lock = threading.Lock()
_world: Communicator | None = None
_has_left = False
# What rolls back a step that has begun and not ended. It stays here if the step's program fails.
open_step: list[Callable[[], None]] = []
has_broadcast = threading.Event()  # It is set once a broadcast() has run in this process.


def drop_open_step() -> None:
    """Rolls back a step whose program has failed, which ends the other ranks' wait for it."""
    while open_step:
        with contextlib.suppress(Error):  # The next call reports it.
            open_step.pop()()


def init(**settings: object) -> None:
    """Joins the job that the launcher describes, and blocks until all ranks have joined.

    Calling it is optional: otherwise the first call that needs the job joins it.

    settings: keyword arguments as `tersum.Communicator` takes them.

    Raises tersum.InvalidArgument if this process has joined already.

    Example:

        tersum.jax.init()
        print(f"rank {tersum.jax.rank()} of {tersum.jax.size()}")
    """
    global _world, _has_left
    with _lock:
        if _world is not None:
            raise InvalidArgument(
                "this process has joined its job already: call tersum.jax.init() before any other "
                "function of tersum.jax, or after shutdown()"
            )
        _world, _has_left = Communicator(**settings), False


def world() -> Communicator:
    """Returns the communicator of all ranks. The first use joins the job, and waits for all ranks.

    After shutdown() it raises InvalidArgument, until init() is called again.
    """
    global _world
    with _lock:
        if _has_left:
            raise InvalidArgument("this process has left its job: call tersum.jax.init() again")
        if _world is None:
            _world = Communicator()
        return _world


@atexit.register
def shutdown() -> None:
    """Waits for the calls that this thread has dispatched, and leaves the job.

    Afterwards, calls that need the job raise tersum.InvalidArgument until init() is called. It also
    runs at exit, and does nothing if this process is in no job.

    Example:

        tersum.jax.shutdown()
    """
    global _world, _has_left
    if _world is None:
        return
    wait_for_calls()
    drop_open_step()
    with _lock:
        leaving, _world, _has_left = _world, None, True
    leaving.close()


def rank() -> int:
    """Returns this process's rank, counted from 0. If necessary it joins the job like init()."""
    return int(world().rank)


def size() -> int:
    """Returns the number of processes. If necessary it joins the job like init()."""
    return int(world().size)


def gather_arrays(group: Communicator, own: Any) -> list[Any]:
    """All-gathers a buffer whose length may differ between ranks, as views of one array."""
    lengths = group.all_gather(np.array([len(own)]), np.empty(group.size, np.int64))
    joined = np.empty(lengths.sum(), np.uint8)
    group.all_gather(np.frombuffer(own, np.uint8), joined, counts=lengths.tolist())
    return np.split(joined, np.cumsum(lengths)[:-1])


def gather_bytes(group: Communicator, own: bytes) -> list[bytes]:
    """All-gathers `own`, whose length may differ between ranks, and returns them in rank order."""
    return [part.tobytes() for part in gather_arrays(group, own)]


def agree(group: Communicator, lines: Sequence[str], votes: Sequence[bool] = ()) -> list[bool]:
    """Checks that all ranks pass the same lines, and returns which of up to 8 `votes` all affirm.

    It is collective and blocks. If the lines differ, it raises Mismatch on all ranks, with the
    first line that differs. Every collective of tersum.jax begins with this check, so ranks that
    take different branches fail here, instead of waiting for each other in different calls.
    """
    drop_open_step()
    text = "\0".join(lines).encode()
    digest = hashlib.blake2b(text, digest_size=AGREED_BYTES - 1).digest()
    own = np.frombuffer(
        digest + bytes([sum(vote << bit for bit, vote in enumerate(votes))]), np.uint8
    )
    rows = group.all_gather(own, np.empty((group.size, AGREED_BYTES), np.uint8))
    if (rows[:, :-1] == own[:-1]).all():
        common = int(np.bitwise_and.reduce(rows[:, -1]))
        return [bool(common >> bit & 1) for bit in range(len(votes))]
    texts = [part.decode().split("\0") for part in gather_bytes(group, text)]
    by_line = itertools.zip_longest(*texts, fillvalue="nothing more")
    row = next(row for row in by_line if len(set(row)) > 1)
    other = next(r for r, line in enumerate(row) if line != row[0])
    error = Mismatch(
        f"the ranks disagree in tersum.jax: rank 0 has {row[0]}; rank {other} has {row[other]}. "
        "All ranks must make the same calls in the same order, with the same trees"
    )
    error.code = "Mismatch"
    raise error
