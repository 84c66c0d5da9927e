"""Computes the average of the ranks' weights on rank 0, for its own writes and for the others'."""

from __future__ import annotations

import collections
import contextlib
import json
import math
import threading
import time
from collections.abc import Iterator
from typing import Any

import torch

from ...._exchange.fetch import LINGER, SILENCE, Fetcher, Missing
from ...._library import Error
from ...._tensors import array_of, digests_of
from ... import _interruptions
from .gate import NO_TIMEOUT
from .replicas import DESTROYED, FAILED, FAILURES, FOLLOWS, NO_NEED, POLL, Kind, Question, Replicas
from .requests import Request
from .weights import Packed, shard_of

_URGENT_PATIENCE = 0.5  # seconds for which a write after a signal waits for one of rank 0
_IDLE = 0.05  # seconds between two looks for requests
_GRACE = 1.0  # seconds for the thread to end


class First(Replicas):
    """The Replicas of rank 0. A thread serves the other ranks' requests until they have ended."""

    def _connect(self) -> None:
        self._fetcher = Fetcher(self._communicator, str)
        self._talking, self._limit = threading.RLock(), 0.0  # for one series of questions
        self._seconds = 0.0  # how long the last fetch took
        self._last: tuple[Any, Packed] | None = None  # the ranks' hashes, and their average
        self._final: dict[int, Packed | None] = {}  # of fetch_last(), by the copy's number
        self._keepers = collections.Counter[int]()  # the calls of keep() on all ranks, by number
        self._served: dict[int, int] = {}  # the tag of each rank's last write that has its verdict
        self._pending = collections.deque[Request]()
        self._deadline, self._is_exiting = math.inf, False
        self._thread = threading.Thread(target=self._serve, name="tersum-average", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Lets the thread end once the other ranks have called it too."""
        self._deadline = min(self._deadline, time.monotonic() + LINGER)
        super().close()

    def linger(self, seconds: float) -> None:
        """Blocks until the thread has ended. Without haste, a write that has begun may finish."""
        self._deadline, self._is_exiting = time.monotonic() + seconds, True
        self._thread.join(None if seconds > _interruptions.PATIENCE else max(0, seconds) + _GRACE)

    # ---- the steps ----

    def before_forward(self) -> None:
        """Keeps the other ranks at their step while one of them waits for a write."""
        if not self._pending:
            super().before_forward()

    def before_step(self) -> None:
        """Blocks while the thread serves a request that this rank has passed."""
        while self._gate is not None and self._thread.is_alive():
            pending = self._pending.copy()
            if not (pending and self._is_due(pending[0])):
                break
            time.sleep(POLL)
        self._last, self._final = None, {}
        super().before_step()

    # ---- questions ----

    @contextlib.contextmanager
    def _turn(self, is_urgent: bool) -> Iterator[None]:
        """Keeps the other thread from asking. After a signal, all waits end within seconds."""
        limit = _interruptions.PATIENCE * is_urgent
        if not self._talking.acquire(timeout=limit or -1):
            raise Missing("a signal has interrupted the save of another rank")
        try:
            self._limit = limit
            yield
        finally:
            self._talking.release()

    def _ask(self, question: Question) -> Iterator[memoryview]:
        """Yields the other ranks' answers."""
        return self._fetcher.ask(question.encoded(), self._limit)

    def keep(self, number: int) -> None:
        """Waits until the others have done so. A later write shows a failure."""
        self._count(Question(Kind.KEEP, number, self._weights.steps), _interruptions.is_urgent())

    def drop(self, number: int) -> None:
        """Waits until the others have done so."""
        self._count(Question(Kind.DROP, number), _interruptions.is_urgent())

    def _count(self, question: Question, is_urgent: bool) -> None:
        """Counts a keep() or drop() of any rank, and tells all ranks of the first and the last."""
        number, keeps = question.kept, question.kind == Kind.KEEP
        with contextlib.suppress(*FAILURES), self._turn(is_urgent):
            self._keepers[number] += 1 if keeps else -1
            if keeps and self._keepers[number] == 1:
                self._kept[number] = self._weights.keep(number)
                list(self._ask(question))
            elif self._keepers[number] <= 0:
                del self._keepers[number]
                self._kept.pop(number, None)
                list(self._ask(question))

    def fetch_last(self) -> None:
        """Fetches the averages of all copies, and of the present weights."""
        for number in [*self._kept, *[0] * (not self._weights.are_equal)]:
            with contextlib.suppress(*FAILURES):
                self._final[number] = self.average(number, None, is_collective=False)

    def _average(self, question: Question, kept: Packed | None) -> Packed | None:
        """Also sends the result to the ranks that write too."""
        if question.kept in self._final:
            return self._final[question.kept] if kept or self._weights.are_as_trained() else None
        with self._turn(_interruptions.is_urgent()):
            return self._average_and_send(question, kept, 0)

    def _average_and_send(
        self, question: Question, kept: Packed | None, writer: int
    ) -> Packed | None:
        """Returns the result of average() on rank `writer`, and sends it to all that write."""
        answers = [json.loads(bytes(one)) for one in self._ask(question)]
        tags = {rank: one[0] for rank, one in enumerate(answers, 1) if one[0]}
        if question.kept and not (kept := kept or self._kept.get(question.kept)):
            raise Missing("rank 0 could not keep its weights of that step")
        own = kept or self._weights.read()
        hashes = [digests_of(own.values.values()), *(one[1] for one in answers)]
        are_as_trained = [own.is_as_trained, *(one[2] for one in answers)]
        if len(set(are_as_trained) - {None}) < 2:
            average = self._average_of(question.kept, own, hashes)
        elif are_as_trained[writer] is not False:
            raise Missing("the program has given another rank other weights for the moment")
        else:
            average = None
        self._reply(tags, average)
        return average

    def _reply(
        self, tags: dict[int, int], average: Packed | None, has_failed: bool = False
    ) -> None:
        """Sends a verdict and any average to these ranks, unless their write has got one."""
        tags = {rank: tag for rank, tag in tags.items() if self._served.get(rank) != tag}
        self._served.update(tags)
        verdict = FAILED if has_failed else FOLLOWS if average else NO_NEED
        messages = [bytes([verdict]), *([array_of(average.data)] if average else [])]
        options = {"async_op": True, "timeout": NO_TIMEOUT}
        send = self._communicator.send
        works = [send(one, *to, **options) for one in messages for to in tags.items()]
        deadline = time.monotonic() + (self._limit or SILENCE) + 4 * self._seconds
        for work in works:  # This process may be about to exit.
            with contextlib.suppress(Error, TimeoutError):
                work.wait(max(0.0, deadline - time.monotonic()))

    def _average_of(self, number: int, own: Packed, hashes: list[Any]) -> Packed | None:
        """Returns the average of weights that have these hashes, or None if all are equal."""
        if all(one == hashes[0] for one in hashes):
            return None
        if (last := self._last) is not None and last[0] == hashes:  # A model may be in many files.
            return last[1]
        self._last = last = None
        start = time.monotonic()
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
        fetched = self._ask(Question(Kind.WEIGHTS, number))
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

    # ---- the thread ----

    def _is_due(self, request: Request) -> bool:
        """Returns whether a request need not wait for a like call of this rank."""
        question = Question.decoded(request.question)
        if question.kind == Kind.DROP or question.kept in self._final:
            return True
        if question.kind == Kind.KEEP and question.kept in self._keepers:
            return True
        return self._served.get(request.rank) == request.tag or self._has_passed(question)

    def _serve(self) -> None:
        """Handles the requests in their order, until no rank can make one or the store is gone."""
        with contextlib.suppress(RuntimeError):
            while time.monotonic() < self._deadline:
                self._pending.extend(self._requests.take())
                if self._pending:
                    self._handle(self._pending[0])
                    self._pending.popleft()
                elif self._is_closed and not self._may_others_write():
                    return
                else:
                    time.sleep(_IDLE)

    def _may_others_write(self) -> bool:
        """Returns whether any rank is neither closed, nor waiting for this one in its program."""
        steps, collectives = self.moment()
        question = Question(
            Kind.MAY_WRITE, 0, steps, collectives if self._is_exiting else DESTROYED
        )
        try:
            with self._turn(is_urgent=True):
                return any([json.loads(bytes(one)) for one in self._ask(question)])  # noqa: C419
        except Missing:
            return False

    def _handle(self, request: Request) -> None:
        """Waits until this rank has passed the place of a request, and does what that needs."""
        question = Question.decoded(request.question)
        goes_on = self._waiting(_URGENT_PATIENCE if request.is_urgent else question.patience)
        while not self._is_due(request) and goes_on():
            time.sleep(POLL)
        with contextlib.suppress(*FAILURES, Error), torch.no_grad():
            self._weights.choose_gpu()
            if question.kind in (Kind.KEEP, Kind.DROP):
                self._count(question, is_urgent=False)
            else:
                with self._turn(request.is_urgent):
                    self._write_for(request, question)

    def _write_for(self, request: Request, question: Question) -> None:
        """Gives another rank's write its verdict, unless it has got one with an earlier write."""
        tags = {request.rank: request.tag}
        if self._served.get(request.rank) == request.tag:
            return
        if question.kept in self._final:
            self._reply(tags, self._final[question.kept] if request.is_as_trained else None)
            return
        try:
            self._average_and_send(question, None, request.rank)
        except (*FAILURES, Error):  # It would fail for all that wait.
            self._pending.extend(self._requests.take())
            tags |= {one.rank: one.tag for one in self._pending if one.tag}
            self._reply(tags, None, has_failed=True)
