"""The order of an elastic job's steps, and who gets which samples."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Protocol

from ... import _waits
from ..._elastic import ElasticJob, Step
from ..._elastic.dealer import Dealer
from .replay import Replay
from .signals import Signals
from .state import Place, State

_LONGEST_ACCUMULATION = 1024  # batches; newcomers wait for no more


class Method(Protocol):
    """How the ranks' models are kept together."""

    @property
    def dense_bytes(self) -> int:
        """That this rank would have sent in an all-reduce for each step."""

    def share_gradients(self) -> bool:
        """Averages what ranks have accumulated alone. Returns whether there was anything."""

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

    def counted_place(self) -> Place:
        """Where a checkpoint that is made now goes on."""

    def remove_hooks(self) -> None:
        """Leaves model and optimizer alone from now on."""


class Steps:
    """All members go through the same states, and so do all ranks of a member."""

    def __init__(self, native: ElasticJob, state: State, signals: Signals, replay: Replay) -> None:
        self.native, self.state, self.signals, self.replay = native, state, signals, replay
        self.member = state.member
        self.members: tuple[int, ...] = ()
        self.is_in_batch = False
        self.is_last = False  # of a pass, or of steps()
        self.has_left_out = False  # a member has no batch in this step
        self.after_begin: Callable[[Step], None] = lambda _: None
        self._id = 0
        self._remaining: tuple[int, ...] = ()  # of the members, after the last step
        self._before_batch = (-1, Dealer())  # the step, and the dealer then
        self._is_between = True  # two of the library's steps
        self._is_over = False  # the library's step: it has gone on without this rank
        self._must_begin = True  # even at the end of the data: the members have changed
        self._lacks_state = True  # some member does
        self._is_checked = False  # that newcomers could load what the loop puts into the state

    @property
    def index(self) -> int:
        """Among the members; -1 if this process is in none."""
        return self.members.index(self._id) if self._id in self.members else -1

    @property
    def counted_dealer(self) -> Dealer:
        """The dealer, without the present batch unless that has counted."""
        step, before = self._before_batch
        return before if self.is_in_batch and step == self.state.place.step else self.state.dealer

    def finish(self) -> bool:
        """Waits for the average of what was submitted. Returns whether it has counted here."""
        with _waits.counted():
            return self.note(self.signals.wait(self.native.finish_step))

    def note(self, done: Step) -> bool:
        """The library has finished a step."""
        self.state.dealer.settle(done.members + done.late)
        self._remaining = tuple(one for one in self.members if one in done.members + done.late)
        self._is_between, self._is_over = True, False
        self._must_begin |= done.members != self.members
        self._lacks_state |= not done.members
        return bool(done.members)

    def _begin(self) -> None:
        """Newcomers come when the loop has used its gradients: it may count batches by itself."""
        if 0 < self.state.place.accumulated <= _LONGEST_ACCUMULATION and not self._lacks_state:
            self.members, self._is_between = self._remaining, False
            return
        step = self.signals.wait(self.native.begin_step, may_give_up=True)
        self._id, self.members, self._is_over = step.id, step.members, step.is_over
        self._is_between = self._must_begin = self._lacks_state = False
        self.signals.listen()
        self.after_begin(step)

    def _obey_signals(self) -> None:
        self.signals.obey(self.member.any(self.signals.is_terminated))

    # ---- batches() ----

    def deal(self, method: Method, order: tuple[int, ...], epochs: int) -> Iterator[list[int]]:
        """One call of batches(). `order`: the number of samples, the batch size, shuffle, seed."""
        state = self.state
        state.calls, state.last_step = state.calls + 1, 0
        if state.for_later is not None and state.place.call <= state.calls:
            state.load(state.for_later)  # what the program has done since does not count
        if state.place.call < state.calls:  # the rest of a pass is dropped after a break
            self._begin_call(epochs)
        elif not self.members:  # a checkpoint has it in this call
            self._continue_call(order, epochs)
        while state.for_later is None:
            self._obey_signals()
            if not state.dealer.left and state.dealer.held:
                method.end_pass()
            if self._is_between and (state.dealer.left or self._must_begin):
                self._begin()
            elif state.dealer.left:
                if not self._shares_gradients(method):
                    yield from self._deal_step(method, order)
            elif state.place.epoch < state.place.last_epoch:
                state.place.epoch, state.place.order = state.place.epoch + 1, (order[0], *order[2:])
                state.dealer = Dealer([(0, order[0])])
            elif state.place.call < state.calls:  # it was refused, after a step that did not count
                self._begin_call(epochs)
            else:
                state.place.is_in_call = False
                return

    def _begin_call(self, epochs: int) -> None:
        place = self.state.place
        place.call, place.is_in_call, place.last_step = place.call + 1, True, 0
        place.first_epoch, place.last_epoch = place.epoch + 1, place.epoch + epochs
        self.state.dealer = Dealer()

    def _continue_call(self, order: tuple[int, ...], epochs: int) -> None:
        place, given = self.state.place, (order[0], *order[2:])
        if self.state.dealer.left and place.order != given:
            raise ValueError(
                f"the checkpoint is in the middle of a pass with (samples, shuffle, seed) = "
                f"{place.order}, and batches() has {given}: give it the same, or leave "
                "job.load_state_dict() out"
            )
        place.last_epoch = place.first_epoch + epochs - 1

    def _take(self, dealer: Dealer, batch_size: int) -> list[int]:
        return dealer.deal(self.members, batch_size, self._id, self.member.rank, self.member.size)

    def forecast(self, batch_size: int) -> Iterator[list[int]]:
        """This rank's further batches of the pass, if the members stay."""
        dealer = Dealer(self.state.dealer.left)

        def batches() -> Iterator[list[int]]:
            while dealer.left and (positions := self._take(dealer, batch_size)):
                yield positions

        return batches()

    def _shares_gradients(self, method: Method) -> bool:
        """A member without a batch gets the others' state, which must have its earlier batches."""
        left = sum(stop - start for start, stop in self.state.dealer.left)
        if self._is_over or left >= len(self.members) * self.member.size:
            return False
        self.native.set_check(self.state.place.step)
        return method.share_gradients()

    def _deal_step(self, method: Method, order: tuple[int, ...]) -> Iterator[list[int]]:
        place, dealer = self.state.place, self.state.dealer
        self._before_batch = place.step, copy.copy(dealer)
        check = place.epoch, *order, *dealer.left[0]
        positions = self._take(dealer, order[1])
        self.has_left_out = dealer.has_left_out
        self._lacks_state |= dealer.has_left_out
        try:
            for _ in self._step(method, check, not dealer.left, bool(positions)):
                yield positions
        except GeneratorExit:  # a break, perhaps before the batch was trained on
            if self.state.dealer is dealer and self._before_batch[0] == self.state.place.step:
                self.state.dealer = self._before_batch[1]
            raise

    # ---- steps() ----

    def count(self, method: Method, last_step: int) -> Iterator[int]:
        """One call of steps()."""
        state = self.state
        state.last_step, self.has_left_out = last_step, False
        if state.for_later is not None:
            state.load(state.for_later)
        while state.for_later is None:
            self._obey_signals()
            state.place.last_step = last_step
            has_more = state.place.step < last_step
            if self._is_between and (has_more or self._must_begin):
                self._begin()
            elif has_more:
                for _ in self._step(method, (last_step,), state.place.step + 1 == last_step, True):
                    yield state.place.step
            else:
                return

    # ---- both ----

    def _step(
        self, method: Method, check: tuple[int, ...], is_last: bool, has_work: bool
    ) -> Iterator[None]:
        """Yields once if the program's loop has to make the step."""
        place, self.is_last = self.state.place, is_last
        self.native.set_check(hash((place.step, *check, *method.begin_batch())))
        if is_last or place.step < place.waits_until:  # all end together, with no gradient waiting
            self.native.wait_for_all()
        if self._is_over:
            method.replay_batch()
        elif has_work:
            with self.replay.watch_batch():
                self.is_in_batch = True
                yield
                self.is_in_batch = False
            method.end_batch()
            if not self._is_checked and not place.accumulated:
                self._is_checked = True
                self.state.require_portable()
        else:
            method.skip_batch()
