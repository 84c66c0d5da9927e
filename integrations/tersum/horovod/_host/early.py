"""Sends gradients while their backward pass goes on, before the vote that ends the step.

Under TensorFlow and Keras that is a guess, which only the vote confirms. If it was wrong on any
rank, all ranks roll the exchange back, and the step sends its gradients as if nothing had left
early. Under horovod.torch each pass is a step. There the opening alone decides, so the gradients
need no copies.
"""

from __future__ import annotations

import collections
import contextlib
import threading
import weakref
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from tersum import _profiler
from tersum._exchange.kept import begin_span

from .._basics import Sum
from . import calls
from .calls import Array
from .sources import Dense, Gradient, Source, memory_of
from .vote import Early, Vote, digest

_MOST_MISSES = 3  # in a row. A site then stops guessing, since each miss sends gradients twice.


class Site:
    """A place in a program that reduces the same list of variables in each step."""

    def __init__(self, sources: Sequence[Source], applies: bool, is_certain: bool = False) -> None:
        """`is_certain`: what it offers is no guess, and no other variable takes the exchange."""
        self.sources, self.applies, self.is_certain = list(sources), applies, is_certain
        counts = collections.Counter(sources)
        self.eligible = {source for source in sources if source.is_variable and counts[source] == 1}
        self.misses = 0


class Backward(NamedTuple):
    """One backward pass of a site. `scale` is the factor by which its loss was multiplied."""

    site: Site
    number: int
    scale: float


def _propose(opening: int, proposal: int, flags: Array, process_set: Any) -> Array | None:
    """Returns the sums of the flags if all ranks propose this. A rank in hvd.join() does not."""
    slots = np.zeros(process_set.size(), np.int64)
    slots[process_set.rank()] = proposal
    slots, flags = calls.allreduce([slots, flags], Sum, process_set, f"opening {opening:x}")
    return flags if (slots == proposal).all() else None


class _Attempt:
    """The gradients of one backward pass that leave early.

    They wait for the opening, a small all-reduce which shows that all ranks are in such a pass.
    Without it they would time out in the exchange when a rank is late, or has joined.
    """

    def __init__(self, plan: Any, backward: Backward, opening: int, process_set: Any) -> None:
        self.backward, self.opening, self.is_certain = backward, opening, backward.site.is_certain
        self.totals: dict[Source, Gradient] = {}  # the sums, if the step has earlier passes
        self.sent: dict[Source, Dense] = {}  # what the exchange overwrites
        self.is_agreed: bool | None = None  # None while the opening is pending
        self.is_cancelled = False
        self.failure: Exception | None = None
        self._plan, self.lock = plan, threading.RLock()  # A signal handler may save.
        self._queued: dict[Source, Dense] = {}
        # torch.profiler does not record the opening's thread, so add() begins the spans for it.
        self._spans: dict[Source, int] = {}
        proposal = 1 + digest(plan.signature(backward.site.sources))
        self.thread = threading.Thread(
            target=self._open, args=(proposal, process_set), name="tersum-opening", daemon=True
        )

    def _open(self, proposal: int, process_set: Any) -> None:
        flags = None
        with contextlib.suppress(Exception):  # The vote fails for the same reason, and raises it.
            flags = _propose(self.opening, proposal, self._plan.flags, process_set)
        with self.lock:
            try:
                is_wanted = flags is not None and not (self.is_cancelled and self.is_certain)
                self.is_agreed = is_wanted and self._plan.begin_early(flags)
            except Exception as error:
                self.is_agreed, self.failure = False, error
            self._flush()
            for key in self._spans.values():
                _profiler.end(key)

    def add(self, source: Source, total: Gradient, staged: Dense) -> None:
        with self.lock:
            self.totals[source], self._queued[source] = total, staged
            if self.is_agreed is None and _profiler.is_running():
                self._spans[source] = begin_span([memory_of(staged)[0]])
        self._flush()

    def cancel(self) -> None:
        """Nothing is submitted after it has returned."""
        with self.lock:
            self.is_cancelled = True

    def _flush(self) -> None:
        with self.lock:
            if not self.is_agreed or self.is_cancelled or self.failure:
                return
            queued, self._queued = self._queued, {}
            try:
                if not (self.is_certain or self.sent):  # Other ranks may have guessed otherwise.
                    self._plan.hold_deadlines(True)
                for source, staged in queued.items():
                    work = self._plan.submit(source, staged, self.backward.scale)
                    _profiler.end(self._spans.pop(source, 0), work)
                    self.sent[source] = staged
                if queued and self.is_certain and len(self.sent) == len(self.backward.site.sources):
                    self._plan.skip_rest()
            except Exception as error:
                self.failure = error


class EarlyStart:
    """Lets one backward pass at a time use a Plan early. Callers hold the plan's lock."""

    def __init__(self, plan: Any, process_set: Any) -> None:
        self._plan, self._process_set = weakref.proxy(plan), process_set
        self._attempt: _Attempt | None = None
        self._missed: Backward | None = None
        self._rollbacks = 0  # A rank that has fewer than another catches up after the next vote.
        self._due = 0  # the rollbacks that it will have had when no rank is in hvd.join()
        self._absences = 0  # the votes that a rank has missed in hvd.join()

    def takes(self, backward: Backward) -> bool:
        """Returns whether gradients of this pass may be added."""
        if self._attempt is None:
            is_free = self._due <= self._rollbacks
            return is_free and backward.site.misses < _MOST_MISSES and backward != self._missed
        return self._own(backward) is not None and self._attempt.is_agreed is not False

    def add(self, backward: Backward, source: Source, total: Gradient, staged: Dense) -> None:
        """Sends `staged` as soon as all ranks are in such a pass, and keeps `total`."""
        if self._attempt is not None:
            return self._attempt.add(source, total, staged)
        # A rank that has opened and then joined must not take its old opening for a later one.
        opening = 1 + digest(f"{self._plan.identity} {self._absences}")
        self._attempt = _Attempt(self._plan, backward, opening, self._process_set)
        self._attempt.add(source, total, staged)
        self._attempt.thread.start()

    def _own(self, backward: Backward | None) -> _Attempt | None:
        attempt = self._attempt
        is_own = attempt is not None and attempt.backward == backward and not attempt.is_cancelled
        return attempt if is_own else None

    def totals(self, backward: Backward | None) -> dict[Source, Gradient]:
        """Returns the totals that this pass has added."""
        own = self._own(backward)
        return own.totals if own else {}

    def report(self, backward: Backward | None) -> Early:
        """Returns what the vote of this pass must tell the other ranks."""
        attempt = self._attempt
        if attempt is None:
            return Early(set(), 0, max(self._rollbacks, self._due), self._absences)
        is_agreed, is_own = attempt.is_agreed, self._own(backward) is not None
        may_send = is_agreed is not False and not attempt.is_certain  # on a guess
        return Early(
            set(attempt.totals) if may_send and is_own else set(),
            attempt.opening if is_agreed is None else 0,
            self._rollbacks + (may_send and not is_own),
            self._absences,
        )

    def end_openings(self, vote: Vote) -> None:
        """Answers the openings in which other ranks wait for this one, and waits for its own."""
        own = self._attempt.opening if self._attempt else 0
        for opening in sorted(vote.openings - {0, own}):
            _propose(opening, 0, self._plan.flags, self._process_set)
        if self._attempt is not None:
            self._attempt.thread.join()
        self._absences = vote.absences + (not vote.has_all_ranks)

    def fixed(self) -> set[Source] | None:
        """Returns the variables that may take the exchange, if an opening has settled them."""
        attempt = self._attempt
        is_fixed = attempt is not None and attempt.is_certain and attempt.is_agreed
        return attempt.backward.site.eligible if attempt and is_fixed else None

    def settle(self, backward: Backward | None, vote: Vote, fits: bool) -> dict[Source, Dense]:
        """Returns what has left early and counts for this step. It rolls all else back.

        fits: whether the step uses the present exchanges, for all that any rank has sent early.
        """
        own, attempt, self._attempt = self._own(backward), self._attempt, None
        if attempt is not None and attempt.failure:
            raise attempt.failure
        sent, rollbacks = own.sent if own else {}, vote.rollbacks
        if not fits:
            rollbacks += bool(vote.early if vote.has_all_ranks else sent)
        if self._rollbacks < rollbacks:
            self._due, sent = rollbacks, {}
            if vote.has_all_ranks:  # It may be collective.
                self._roll_back_to(rollbacks)
        if vote.has_all_ranks:
            self._plan.hold_deadlines(False)
        if attempt is not None and attempt.sent:
            site, self._missed = attempt.backward.site, None if sent else attempt.backward
            site.misses = 0 if sent else site.misses + 1
        return sent

    def _roll_back_to(self, count: int) -> None:
        while self._rollbacks < count:
            self._rollbacks += 1
            self._plan.roll_back()

    def cancel(self) -> None:
        """Sends no more of the present pass. All ranks take it back after the next vote."""
        if self._attempt is not None:
            self._attempt.cancel()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Submits nothing while the block runs."""
        with self._attempt.lock if self._attempt else contextlib.nullcontext():
            yield

    def forget(self) -> None:
        """Stops to use exchanges that are about to be freed."""
        attempt, self._attempt = self._attempt, None
        if attempt is not None:
            attempt.cancel()
