"""The order of an elastic job's steps, and who gets which samples."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from ... import _waits
from ..._dealer import Dealer
from ..._elastic import ElasticJob, Step
from .replay import Replay
from .signals import Signals
from .state import State


class Method(Protocol):
    """How the ranks' models are kept together."""

    def begin_batch(self) -> tuple[int, ...]:
        """Returns what must be equal on all ranks."""

    def end_batch(self) -> None:
        """The program is done with its batch. RuntimeError if it has made no step."""

    def skip_batch(self) -> None:
        """There is no sample left for this rank, in a step of the others."""

    def replay_batch(self) -> None:
        """The others have made the step without this rank."""

    def hash_state(self) -> int:
        """Of what replayed steps must leave equal to the others'."""

    def end_pass(self) -> None:
        """Finds out whose samples have counted, if that is still open."""

    def remove_hooks(self) -> None:
        """Leaves model and optimizer alone from now on."""


class Steps:
    """All members go through the same states."""

    def __init__(self, native: ElasticJob, state: State, signals: Signals, replay: Replay) -> None:
        self.native, self.state, self.signals, self.replay = native, state, signals, replay
        self.members: tuple[int, ...] = ()
        self.is_in_batch = False
        self._id = 0
        self._is_between = True  # two of the library's steps
        self._is_over = False  # the library's step: it has gone on without this rank
        self._must_begin = True  # even at the end of the data: some rank lacks the state

    @property
    def rank(self) -> int:
        """Among the members; -1 if this process is none."""
        return self.members.index(self._id) if self._id in self.members else -1

    def finish(self) -> bool:
        """Waits for the average of what was submitted. Returns whether it has counted here."""
        with _waits.counted():
            return self.note(self.signals.wait(self.native.finish_step))

    def note(self, done: Step) -> bool:
        """The library has finished a step."""
        self.state.dealer.settle(done.members + done.late)
        self._is_between, self._is_over = True, False
        self._must_begin |= done.members != self.members
        return bool(done.members)

    def _begin(self) -> None:
        step = self.signals.wait(self.native.begin_step, may_give_up=True)
        self._id, self.members, self._is_over = step.id, step.members, step.is_over
        self._is_between = self._must_begin = False
        self.signals.listen()

    def deal(self, method: Method, order: tuple[int, ...], epochs: int) -> Iterator[list[int]]:
        """One call of batches(). `order` begins with the number of samples and the batch size."""
        state = self.state
        state.calls += 1
        if state.for_later is not None and state.place.call == state.calls:
            state.load(state.for_later)  # what the program has done since does not count
        if state.place.call < state.calls:  # the rest of a pass is dropped after a break
            self._begin_call(epochs)
        while state.for_later is None:
            self.signals.obey()
            if not state.dealer.left and state.dealer.held:
                method.end_pass()
            if self._is_between and (state.dealer.left or self._must_begin):
                self._begin()
            elif state.dealer.left:
                yield from self._step(method, order)
            elif state.place.epoch < state.place.last_epoch:
                state.place.epoch += 1
                state.dealer = Dealer([(0, order[0])])
            elif state.place.call < state.calls:  # it was refused, after a step that did not count
                self._begin_call(epochs)
            else:
                return

    def _begin_call(self, epochs: int) -> None:
        place = self.state.place
        place.call, place.last_epoch = place.call + 1, place.epoch + epochs
        self.state.dealer = Dealer()

    def _step(self, method: Method, order: tuple[int, ...]) -> Iterator[list[int]]:
        place, dealer = self.state.place, self.state.dealer
        self.native.set_check(hash((place.step, place.epoch, *order, *method.begin_batch())))
        positions = dealer.deal(self.members, order[1], self._id)
        if not dealer.left:  # all end a pass together, and no gradient is left waiting
            self.native.wait_for_all()
        if self._is_over:
            method.replay_batch()
        elif positions:
            with self.replay.watch_batch():
                yield positions
            method.end_batch()
        else:
            method.skip_batch()
