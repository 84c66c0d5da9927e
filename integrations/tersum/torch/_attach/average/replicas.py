"""Holds what all ranks share of the protocol by which a write gets the average of their weights.

Rank 0 computes every average (first.py), and each other rank answers its questions in a thread
(others.py). That rank says that it writes too as soon as it does. It says that it does not once it
has passed the place of the write: at its next optimizer step, in a collective that the writer has
not begun, or at its exit. The same place has the same steps and collectives before it on all ranks.
Collective saves are counted instead.

Another rank also sends rank 0 a request for each write. If rank 0 passes that place without a write
of its own, a thread asks the questions there.
"""

from __future__ import annotations

import abc
import atexit
import enum
import functools
import multiprocessing.util
import os
import sys
import time
import uuid
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _torch_private
from ...._exchange.fetch import Missing, linger_milliseconds
from ...._library import Error
from ... import _groups
from ..._replicas import gather
from .gate import Gate
from .requests import Requests
from .weights import Packed, Weights, own_shard

FAILURES = Missing, MemoryError, RuntimeError, ValueError
PATIENCE = 10.0  # seconds that a rank waits for a sign of another, before it goes on without
POLL = 0.01  # seconds
RANGE = 1 << 15
DESTROYED = 0  # in place of the collectives, after destroy_process_group()
NO_NEED, FOLLOWS, FAILED = range(3)  # what rank 0 tells a rank that waits for the average
_COLLECTIVE_PATIENCE = 1800.0  # seconds, if the program is about to wait for that rank anyway

_living: weakref.WeakSet[Replicas] = weakref.WeakSet()


class Kind(enum.IntEnum):
    """What rank 0 wants."""

    WRITE = 0  # whether a rank writes too, and what its weights are like
    COLLECTIVE_WRITE = 1  # the same, in a collective save
    MAY_WRITE = 2  # whether a rank may still write, although rank 0 has ended
    WEIGHTS = 3
    KEEP = 4  # that each rank keeps a copy of its weights
    DROP = 5


class Question(NamedTuple):
    """One question of rank 0."""

    kind: int
    kept: int = 0  # the number of the copy that it means, or 0 for the present weights
    steps: int = 0  # modulo RANGE
    collectives: int = 0  # modulo RANGE. In a collective save, this is the number of that save.

    def encoded(self) -> int:
        """Returns the question as one number of 64 bits."""
        place = self.steps % RANGE * RANGE + self.collectives % RANGE
        return (self.kind * RANGE**2 + self.kept) * RANGE**2 + place

    @classmethod
    def decoded(cls, number: int) -> Question:
        """Reverses encoded()."""
        rest, place = divmod(number, RANGE**2)
        return cls(*divmod(rest, RANGE**2), *divmod(place, RANGE))

    @property
    def patience(self) -> float:
        """The seconds for which a rank waits until another has come to this place."""
        return _COLLECTIVE_PATIENCE if self.kind == Kind.COLLECTIVE_WRITE else PATIENCE


def lead(own: int, theirs: int) -> int:
    """Returns by how much a count is ahead of another, which is known only modulo RANGE."""
    return (own - theirs + RANGE // 2) % RANGE - RANGE // 2


class Replicas(abc.ABC):
    """Averages the weights of a group's ranks for their writes. Call it in one thread at a time."""

    def __init__(
        self, group: dist.ProcessGroup, weights: Weights, has_gate: bool, counted: set[str]
    ) -> None:
        """Connects the ranks of `group`. Collective.

        has_gate: Whether all ranks make the same steps.
        counted: The names of the process groups whose collectives tell where a rank is.
        """
        self.is_whole = False  # The ranks have different shards, and the average has all of them.
        self._weights, self._counted = weights, counted
        self._ranks = dist.get_process_group_ranks(group)
        self._communicator = _groups.backend_of(group).apart().communicator
        self.rank: int = self._communicator.rank
        self._gate = Gate(self._communicator) if has_gate else None
        self._saves = 0  # the collective saves that this rank has behind it
        self._kept: dict[int, Packed] = {}  # by Weights.number
        self._is_closed = False
        key = f"tersum/average/{self.all_gather(uuid.uuid4().hex)[0]}"
        self._requests = Requests(_torch_private.store_of(group), key, self.rank == 0)
        self._connect()
        _living.add(self)
        _close_at_exit(os.getpid())  # It must run before the Fetchers end, so it comes after them.

    @abc.abstractmethod
    def _connect(self) -> None:
        """Makes the Fetcher, and starts to serve the other ranks. Collective."""

    def close(self) -> None:
        """Notes that this rank writes no more. It does not block, and serves the others further."""
        self._is_closed = True

    def linger(self, seconds: float) -> None:  # noqa: B027
        """At the exit, after close(), blocks while other ranks may still need this one."""

    # ---- the steps ----

    def before_forward(self) -> None:
        """Lets rank 0 say early that it has begun a step, so that no rank waits for the message."""
        if self._gate is not None:
            self._gate.begin()

    def before_step(self) -> None:
        """Blocks while another rank may still want the weights of the last step."""
        if self._gate is not None:
            self._gate.wait(PATIENCE)

    def moment(self) -> tuple[int, int]:
        """Returns the steps and the collectives that this rank has behind it, modulo RANGE."""
        count = _torch_private.count_collectives(self._counted) or 0
        is_destroyed = not dist.is_initialized()
        return self._weights.steps % RANGE, DESTROYED if is_destroyed else 1 + count % (RANGE - 1)

    # ---- writes ----

    def average(self, number: int, kept: Packed | None, is_collective: bool) -> Packed | None:
        """Returns the ranks' average for a write, or None if this rank's own weights are right.

        They are if all ranks have the same, or if the program has given only the writer other
        weights than its trained ones. Raises Missing if the average cannot be had.

        number, kept: The copy that is written, as for keep(). Without one it is 0 and None.
        is_collective: Whether all ranks are in this write, and will call end_collective_save().
        """
        self._weights.follow_streams()
        question = Question(Kind.WRITE, number, *self.moment())
        if is_collective:
            question = question._replace(kind=Kind.COLLECTIVE_WRITE, collectives=self._saves + 1)
        try:
            return self._average(question, kept)
        except (Error, TimeoutError) as error:
            raise Missing(str(error)) from error

    @abc.abstractmethod
    def _average(self, question: Question, kept: Packed | None) -> Packed | None:
        """Implements average()."""

    def end_collective_save(self) -> None:
        """Lets the ranks go on that wait for this one in a collective save."""
        self._saves += 1

    @abc.abstractmethod
    def keep(self, number: int) -> None:
        """Makes all ranks keep their weights of this step, whose Weights.number is given."""

    @abc.abstractmethod
    def drop(self, number: int) -> None:
        """Ends one call of keep(). The ranks free those weights after the last."""

    def fetch_last(self) -> None:  # noqa: B027
        """On rank 0, keeps the averages for any later write, since the Fetcher is about to end."""

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of each rank. All call it before their first step."""
        return gather(self._communicator, value)

    def _shapes(self, parameters: list[Tensor]) -> list[torch.Size]:
        """Returns the shapes of these parameters' averages."""
        return [one.shape if self.is_whole else own_shard(one).shape for one in parameters]

    # ---- where this rank is ----

    def _has_passed(self, question: Question) -> bool:
        """Returns whether this rank has gone beyond the place of another rank's write."""
        weights, (steps, collectives) = self._weights, self.moment()
        if question.kind == Kind.COLLECTIVE_WRITE:
            return lead(self._saves, question.collectives) >= 0
        # A rank writes present weights only if they may differ, so these were averaged since.
        is_averaged = weights.are_equal and question.kind == Kind.WRITE and not question.kept
        if lead(steps + (weights.is_in_step or is_averaged), question.steps) > 0:
            return True
        if DESTROYED in (collectives, question.collectives):
            return question.collectives != DESTROYED and question.kind != Kind.MAY_WRITE
        return lead(collectives, question.collectives) > 0

    def _waiting(self, patience: float) -> Callable[[], bool]:
        """Returns a test of whether this rank is open, and has shown progress within a time."""
        steps, deadline = self._weights.steps, time.monotonic() + patience

        def goes_on() -> bool:
            """Returns whether to wait any longer."""
            nonlocal steps, deadline
            if steps != self._weights.steps and self._gate is not None:  # It is catching up.
                steps, deadline = self._weights.steps, time.monotonic() + patience
            return not self._is_closed and time.monotonic() <= deadline

        return goes_on


@functools.cache
def _close_at_exit(process: int) -> None:
    """Closes all Replicas when the process with this id exits, and lets them linger."""

    def end() -> None:
        """Waits as briefly as the Fetchers do, and not at all if the program has failed."""
        has_failed = hasattr(sys, "last_value") or sys.exc_info()[0] is not None
        deadline = time.monotonic() + (0 if has_failed else linger_milliseconds() / 1000)
        living = list(_living) if os.getpid() == process else []
        for replicas in living:
            replicas.close()
        for replicas in living:
            replicas.linger(deadline - time.monotonic())

    atexit.register(end)
    # Children of multiprocessing may skip atexit.
    multiprocessing.util.Finalize(None, end, exitpriority=101)
