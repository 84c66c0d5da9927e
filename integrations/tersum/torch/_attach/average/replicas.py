"""Lets rank 0 average the ranks' weights for a write, and send them to those that write too.

Each other rank answers rank 0's questions in a thread. It says that it writes too as soon as it
does. It says that it does not once it has passed the place of rank 0's write: at its next optimizer
step, in a collective that rank 0 has not begun, or at its exit. The same place has the same steps
and collectives before it on all ranks. Collective saves are counted instead.
"""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import enum
import json
import multiprocessing.util
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _torch_private
from ...._exchange.fetch import Fetcher, Missing
from ...._library import Error
from ...._tensors import array_of, digests_of
from ... import _groups, _interruptions
from ..._replicas import gather, local
from .gate import NO_TIMEOUT, Gate
from .weights import Packed, Weights, shard_of

PATIENCE = 10.0  # seconds that a rank waits for a sign of another, before it goes on without
_COLLECTIVE_PATIENCE = 1800.0  # seconds, if the program is about to wait for that rank anyway
_POLL = 0.01  # seconds
_BITS = 15  # of each number in a question
RANGE = 1 << _BITS
_DESTROYED = 0  # in place of the collectives, after destroy_process_group()
_NO_NEED, _FOLLOWS, _FAILED = range(3)  # what rank 0 tells a rank that waits for the average


class _Kind(enum.IntEnum):
    """What rank 0 wants."""

    WRITE = 0  # whether a rank writes too, and what its weights are like
    COLLECTIVE_WRITE = 1  # the same, in a collective save
    COLLECTIVE_END = 2  # nothing more in this collective save
    WEIGHTS = 3
    KEEP = 4  # that each rank keeps a copy of its weights
    DROP = 5


class _Question(NamedTuple):
    """One question of rank 0. All its numbers are modulo RANGE."""

    kind: int
    kept: int = 0  # the number of the copy that it means, or 0 for the present weights
    steps: int = 0
    collectives: int = 0  # In a collective save, this is the number of that save.
    tag: int = 0  # of the messages that bring the result

    def encoded(self) -> int:
        """Returns the question as one number of 64 bits."""
        return sum(one % RANGE << _BITS * index for index, one in enumerate(reversed(self)))

    @classmethod
    def decoded(cls, number: int) -> _Question:
        """Reverses encoded()."""
        return cls(*((number >> _BITS * index) % RANGE for index in reversed(range(5))))


@dataclasses.dataclass
class _Write:
    """A write of another rank than 0, which waits for the average."""

    is_kept: bool
    is_urgent: bool
    verdict: Any = None  # the Work that receives it, once rank 0 has asked
    tag: int = 0


def _lead(own: int, theirs: int) -> int:
    """Returns by how much a count is ahead of another, which is known only modulo RANGE."""
    return (own - theirs + RANGE // 2) % RANGE - RANGE // 2


class Replicas:
    """Averages the weights of a group's ranks for their writes, in one thread at a time."""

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
        # On rank 0:
        self._tag, self._seconds = 0, 0.0  # how long the last fetch took
        self._last: tuple[Any, Packed] | None = None  # the ranks' hashes, and their average
        # On the others:
        self._lock, self._kept = threading.RLock(), dict[int, Packed]()
        self._write: _Write | None = None
        self._ended_saves, self._last_question = 0, 0.0  # of rank 0
        self._missed: tuple[int, int] | None = None  # the moment of its last write without this one
        self._fetcher = Fetcher(self._communicator, self._answer)
        self._is_exiting = threading.Event()  # It is set before the Fetcher waits for rank 0.
        atexit.register(self._is_exiting.set)
        # Children of multiprocessing may skip atexit.
        multiprocessing.util.Finalize(None, self._is_exiting.set, exitpriority=101)

    # ---- the steps ----

    def before_forward(self) -> None:
        """Lets rank 0 say early that it has begun a step, so that no rank waits for the message."""
        if self._gate is not None:
            self._gate.begin()

    def before_step(self) -> None:
        """Blocks while rank 0 may still want the weights of the last step."""
        self._last = None
        if self._gate is not None:
            self._gate.wait(PATIENCE)

    def moment(self) -> tuple[int, int]:
        """Returns the steps and the collectives that this rank has behind it, modulo RANGE."""
        count = _torch_private.count_collectives(self._counted) or 0
        is_destroyed = not dist.is_initialized()
        return self._weights.steps % RANGE, _DESTROYED if is_destroyed else 1 + count % (RANGE - 1)

    # ---- all ranks ----

    def average(self, number: int, kept: Packed | None, is_collective: bool) -> Packed | None:
        """Returns the ranks' average for a write, or None if this rank's own weights are right.

        They are if all ranks have the same, or if the program has given only rank 0 other weights
        than its trained ones. Raises Missing if the average cannot be had.

        number, kept: The copy that is written, as for keep(). Without one it is 0 and None.
        is_collective: Whether all ranks are in this write, and will call end_collective_save().
        """
        self._weights.follow_streams()
        try:
            if self.rank == 0:
                return self._average_and_send(number, kept, is_collective)
            return self._receive(kept, is_collective)
        except (Error, TimeoutError) as error:
            raise Missing(str(error)) from error

    def end_collective_save(self) -> None:
        """Lets the ranks go on that wait for this one in a collective save."""
        self._saves += 1
        self._tell(_Question(_Kind.COLLECTIVE_END, collectives=self._saves))

    def keep(self, number: int) -> None:
        """On rank 0, makes the others keep their weights of this step under a number from 1."""
        self._tell(_Question(_Kind.KEEP, number, self._weights.steps))

    def drop(self, number: int) -> None:
        """On rank 0, makes the others free what they have kept."""
        self._tell(_Question(_Kind.DROP, number))

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of each rank. All call it before their first step."""
        return gather(self._communicator, value)

    def _shapes(self, parameters: list[Tensor]) -> list[torch.Size]:
        """Returns the shapes of these parameters' averages."""
        return [one.shape if self.is_whole else local(one).shape for one in parameters]

    # ---- rank 0 ----

    def _ask(self, question: _Question) -> Any:
        """Yields the other ranks' answers. After a signal it gives up within seconds."""
        limit = _interruptions.PATIENCE if _interruptions.is_urgent() else 0.0
        return self._fetcher.ask(question.encoded(), limit)

    def _tell(self, question: _Question) -> None:
        """On rank 0, waits until the others have heard this. A later write shows a failure."""
        with contextlib.suppress(Missing):
            list(self._ask(question) if self.rank == 0 else ())

    def _average_and_send(
        self, number: int, kept: Packed | None, is_collective: bool
    ) -> Packed | None:
        """Implements average(). Each rank that waits for the result gets a verdict in any case."""
        self._tag = (self._tag + 1) % RANGE
        question = _Question(_Kind.WRITE, number, *self.moment(), self._tag)
        if is_collective:
            question = question._replace(kind=_Kind.COLLECTIVE_WRITE, collectives=self._saves + 1)
        writers = list(range(1, len(self._ranks)))  # for all that is known
        try:
            answers = [json.loads(bytes(one)) for one in self._ask(question)]
            writers = [rank for rank, one in enumerate(answers, 1) if one["writes"]]
            average = self._average_of(number, kept or self._weights.read(), answers)
        except BaseException:
            with contextlib.suppress(Error):
                self._send(writers, bytes([_FAILED]))
            raise
        works = self._send(writers, bytes([_FOLLOWS if average else _NO_NEED]))
        works += self._send(writers, array_of(average.data)) if average else []
        patience = _interruptions.PATIENCE if _interruptions.is_urgent() else PATIENCE
        deadline = time.monotonic() + patience + 4 * self._seconds
        for work in works:  # This process may be about to exit.
            with contextlib.suppress(Error, TimeoutError):
                work.wait(max(0.0, deadline - time.monotonic()))
        return average

    def _send(self, ranks: list[int], data: Any) -> list[Any]:
        """Starts to send `data` to these ranks."""
        options = {"async_op": True, "timeout": NO_TIMEOUT}
        return [self._communicator.send(data, rank, self._tag, **options) for rank in ranks]

    def _average_of(self, number: int, own: Packed, answers: list[Any]) -> Packed | None:
        """Returns the result of average(), given rank 0's weights and what the others have said."""
        if any(one["is_as_trained"] != own.is_as_trained for one in answers):
            if own.is_as_trained:
                raise Missing("the program has given another rank other weights for the moment")
            return None
        hashes = [digests_of(own.values.values()), *(one["hashes"] for one in answers)]
        if all(one == hashes[0] for one in hashes):
            return None
        if self._last is not None and self._last[0] == hashes:  # A model may be in many files.
            return self._last[1]
        self._last, start = None, time.monotonic()
        average = self._fetch_average(number, own)
        self._last, self._seconds = (hashes, average), time.monotonic() - start
        return average

    def _fetch_average(self, number: int, own: Packed) -> Packed:
        """Fetches the others' weights in turn, and returns the average of those and of `own`."""
        parameters = list(own.values)
        average, counts = Packed(parameters, self._shapes(parameters)), dict.fromkeys(parameters, 0)
        sums = {
            parameter: one.zero_().to(torch.promote_types(one.dtype, torch.float32))
            for parameter, one in average.values.items()
        }
        fetched = self._ask(_Question(_Kind.WEIGHTS, number))
        for index, rank in enumerate(self._ranks):
            targets = [shard_of(one, p, rank) if self.is_whole else one for p, one in sums.items()]
            data = torch.frombuffer(next(fetched), dtype=torch.uint8) if index else own.data
            theirs = Packed(parameters, (one.shape for one in targets), data).values
            for target, (parameter, values) in zip(targets, theirs.items()):
                target.add_(values)
                counts[parameter] += values.numel()
            del data, theirs, values  # before the next rank's arrive
        for parameter, total in sums.items():
            replicas = counts[parameter] // max(1, total.numel())
            average.values[parameter].copy_(total.div_(replicas))
        return average

    # ---- the other ranks ----

    def _receive(self, kept: Packed | None, is_collective: bool) -> Packed | None:
        """Implements average(): waits for rank 0 to make the same write, and for its result."""
        write = self._write = _Write(kept is not None, _interruptions.is_urgent())
        patience = _COLLECTIVE_PATIENCE if is_collective else PATIENCE
        limit, start = _interruptions.PATIENCE if write.is_urgent else None, time.monotonic()
        try:
            while write.verdict is None and not self._is_left_behind(is_collective):
                if time.monotonic() > max(start, self._last_question) + (limit or patience):
                    break
                time.sleep(_POLL)
        finally:
            with self._lock:
                self._write = None
        if write.verdict is None:
            raise Missing("only the weights that rank 0 saves at the same time are averaged")
        if (verdict := write.verdict.wait(limit)[0]) == _FAILED:
            raise Missing("rank 0 has not got the weights of all ranks")
        if verdict == _NO_NEED:
            return None
        parameters = list(kept.values) if kept else self._weights.parameters
        average = Packed(parameters, self._shapes(parameters))
        self._start_receive(array_of(average.data), write.tag).wait(limit)
        return average

    def _start_receive(self, array: Any, tag: int) -> Any:
        """Returns the Work that receives one message of rank 0."""
        return self._communicator.receive(array, 0, tag, async_op=True, timeout=NO_TIMEOUT)

    def _is_left_behind(self, is_collective: bool) -> bool:
        """Returns whether rank 0 is known to have passed the place of this rank's write."""
        if self._fetcher.has_ended:
            return True
        if is_collective:
            return _lead(self._ended_saves, self._saves) > 0
        gate = None if self._weights.has_run_forward else self._gate
        return self._missed == self.moment() or (gate is not None and gate.is_open())

    def _has_passed(self, question: _Question) -> bool:
        """Returns whether this rank has gone beyond the place of rank 0's write."""
        weights, (steps, collectives) = self._weights, self.moment()
        if question.kind == _Kind.COLLECTIVE_WRITE:
            return _lead(self._saves, question.collectives) >= 0
        # Rank 0 asks for present weights only if they may differ, so these were averaged since.
        has_gone_on = weights.is_in_step or (weights.are_equal and not question.kept)
        if _lead(steps + has_gone_on, question.steps) > 0:
            return True
        if _DESTROYED in (collectives, question.collectives):
            return question.collectives != _DESTROYED
        return _lead(collectives, question.collectives) > 0

    def _wait_until(self, is_done: Callable[[], bool], patience: float) -> None:
        """Blocks until is_done(), or until this rank exits, or has shown no progress for a time."""
        steps, deadline = self._weights.steps, time.monotonic() + patience
        while not (is_done() or self._is_exiting.is_set() or time.monotonic() > deadline):
            if steps != self._weights.steps and self._gate is not None:  # It is catching up.
                steps, deadline = self._weights.steps, time.monotonic() + patience
            time.sleep(_POLL)

    def _is_at(self, question: _Question) -> bool:
        """Returns whether this rank has made the steps of rank 0, if all make the same."""
        return self._gate is None or _lead(self._weights.steps, question.steps) >= 0

    def _writes_too(self, question: _Question) -> bool:
        """Waits until this rank is in a write, or has passed rank 0's. Returns whether it joins."""
        is_collective = question.kind == _Kind.COLLECTIVE_WRITE

        def is_writing() -> bool:
            """Returns whether a write waits. A signal may reach the ranks in different steps."""
            write = self._write
            is_here = write is not None and (write.is_urgent or is_collective)
            is_open = write is not None and write.verdict is None
            return is_open and (is_here or self._is_at(question))

        patience = _COLLECTIVE_PATIENCE if is_collective else PATIENCE
        self._wait_until(lambda: is_writing() or self._has_passed(question), patience)
        with self._lock:
            if not (is_writing() and (write := self._write)):
                self._missed = question.steps, question.collectives
            elif write.is_kept == bool(question.kept):
                write.tag = question.tag
                write.verdict = self._start_receive(bytearray(1), question.tag)
                return True
        return False

    def _answer(self, number: int) -> Any:
        """Returns the answer to an encoded question. It runs in a thread of the library."""
        question = _Question.decoded(number)
        self._last_question = time.monotonic()
        if self._gate is not None:
            self._gate.last_question = self._last_question
        if question.kind == _Kind.COLLECTIVE_END:
            self._ended_saves = question.collectives
        elif question.kind == _Kind.DROP:
            self._kept.pop(question.kept, None)
        elif question.kind == _Kind.KEEP:
            self._wait_until(lambda: self._is_at(question), PATIENCE)
            self._weights.choose_gpu()
            self._kept[question.kept] = self._weights.keep()
        else:
            return self._describe(question)
        return b"done"

    def _describe(self, question: _Question) -> Any:
        """Returns this rank's weights, or else JSON: whether it writes, and what they are like."""
        writes = question.kind != _Kind.WEIGHTS and self._writes_too(question)
        if question.kept and question.kept not in self._kept:
            return "it could not keep its weights of that step"
        self._weights.choose_gpu()
        own = self._kept.get(question.kept) or self._weights.read()
        if question.kind == _Kind.WEIGHTS:
            return array_of(own.data)
        hashes = digests_of(own.values.values())
        answer = {"writes": writes, "hashes": hashes, "is_as_trained": own.is_as_trained}
        return json.dumps(answer).encode()
