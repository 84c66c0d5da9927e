"""Answers rank 0's questions on another rank, and gets that rank's writes their average."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import threading
import time
from collections.abc import Callable
from typing import Any

from ...._exchange.fetch import Fetcher, Missing
from ...._tensors import array_of, digests_of
from ... import _interruptions
from .gate import NO_TIMEOUT
from .replicas import FAILED, NO_NEED, POLL, RANGE, Kind, Question, Replicas, lead
from .requests import Request
from .weights import Packed


@dataclasses.dataclass
class _Write:
    """A write that waits for the average."""

    kept: int
    tag: int
    is_urgent: bool
    verdict: Any = None  # the Work that receives it, once rank 0 has asked


class Other(Replicas):
    """The Replicas of any rank but 0."""

    def _connect(self) -> None:
        self._lock, self._tag, self._last_question = threading.RLock(), 0, 0.0
        self._write: _Write | None = None
        self._fetcher = Fetcher(self._communicator, self._answer)

    def keep(self, number: int) -> None:
        """Asks rank 0 for that, without waiting."""
        self._tell(Question(Kind.KEEP, number, *self.moment()))

    def drop(self, number: int) -> None:
        """Asks rank 0 for that, without waiting."""
        self._tell(Question(Kind.DROP, number))

    def _tell(self, question: Question) -> None:
        """Sends a request that has no result. A later write shows a failure."""
        with contextlib.suppress(RuntimeError):
            if not self._fetcher.has_ended:
                self._requests.add(Request(self.rank, question.encoded()))

    # ---- a write ----

    def _average(self, question: Question, kept: Packed | None) -> Packed | None:
        """Waits until rank 0 asks for this write or a like one, and then for the result."""
        self._tag = self._tag % (RANGE - 1) + 1
        write = _Write(question.kept, self._tag, _interruptions.is_urgent())
        limit = _interruptions.PATIENCE if write.is_urgent else None
        is_as_trained = bool(kept) or self._weights.are_as_trained()
        request = Request(self.rank, question.encoded(), write.tag, write.is_urgent, is_as_trained)
        self._write, start = write, time.monotonic()
        try:
            with contextlib.suppress(RuntimeError):  # Rank 0 may write too.
                self._requests.add(request)
            while write.verdict is None and not self._fetcher.has_ended:
                since = start if limit else max(start, self._last_question)
                if time.monotonic() > since + (limit or 2 * question.patience):
                    raise Missing("rank 0 does not answer")
                time.sleep(POLL)
            with self._lock:  # A rank 0 that asks no more may have kept the last average.
                wait = limit if write.verdict else limit or question.patience
                write.verdict = write.verdict or self._start_receive(bytearray(1), write.tag)
            verdict = write.verdict.wait(wait)
        finally:
            with self._lock:
                self._write = None
        if verdict[0] == FAILED:
            raise Missing("rank 0 has not got the weights of all ranks")
        if verdict[0] == NO_NEED:
            return None
        parameters = list(kept.values) if kept else self._weights.parameters
        average = Packed(parameters, self._shapes(parameters))
        self._start_receive(array_of(average.data), write.tag).wait(limit)
        return average

    def _start_receive(self, array: Any, tag: int) -> Any:
        """Returns the Work that receives one message of rank 0."""
        return self._communicator.receive(array, 0, tag, async_op=True, timeout=NO_TIMEOUT)

    # ---- the thread of the library ----

    def _wait_until(self, is_done: Callable[[], bool], question: Question) -> None:
        """Blocks until is_done(), or until this rank exits, or has shown no progress for a time."""
        goes_on = self._waiting(question.patience)
        while not is_done() and goes_on():
            time.sleep(POLL)

    def _is_at(self, question: Question) -> bool:
        """Returns whether this rank has made the steps of the writer, if all make the same."""
        return self._gate is None or lead(self._weights.steps, question.steps) >= 0

    def _join(self, question: Question) -> int:
        """Waits until this rank is in a write, or has passed the question's.

        Returns the tag with which its write takes that result, or 0.
        """
        is_collective = question.kind == Kind.COLLECTIVE_WRITE

        def is_writing() -> bool:
            """Returns whether a write waits. A signal may reach the ranks in different steps."""
            write = self._write
            if write is None or (write.verdict is not None and write.verdict.done):
                return False
            return write.is_urgent or is_collective or self._is_at(question)

        self._wait_until(lambda: is_writing() or self._has_passed(question), question)
        with self._lock:
            if not (is_writing() and (write := self._write)):
                return 0
            # A collective save must not mix the averages of copies from different steps.
            if write.kept != question.kept and not (is_collective and write.kept and question.kept):
                return 0
            write.verdict = write.verdict or self._start_receive(bytearray(1), write.tag)
            return write.tag

    def _answer(self, number: int) -> Any:
        """Returns the answer to an encoded question."""
        question = Question.decoded(number)
        if question.kind == Kind.MAY_WRITE:
            return json.dumps(not (self._is_closed or self._has_passed(question))).encode()
        self._last_question = time.monotonic()
        if self._gate is not None:
            self._gate.last_question = self._last_question
        if question.kind == Kind.DROP:
            self._kept.pop(question.kept, None)
        elif question.kind == Kind.KEEP:
            self._wait_until(lambda: self._is_at(question), question)
            self._weights.choose_gpu()
            self._kept[question.kept] = self._weights.keep(question.kept)
        else:
            return self._describe(question)
        return b"done"

    def _describe(self, question: Question) -> Any:
        """Returns this rank's weights, or else JSON: whether it writes, and what they are like."""
        tag = 0 if question.kind == Kind.WEIGHTS else self._join(question)
        if question.kept and question.kept not in self._kept:
            return "it could not keep its weights of that step"
        self._weights.choose_gpu()
        own = self._kept.get(question.kept) or self._weights.read()
        if question.kind == Kind.WEIGHTS:
            return array_of(own.data)
        hashes = digests_of(own.values.values())
        return json.dumps([tag, hashes, own.is_as_trained]).encode()
