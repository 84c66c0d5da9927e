"""Drives the steps of an elastic job, and assigns samples to its ranks."""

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
    """The interface through which Steps drives compress() or sync()."""

    @property
    def dense_bytes(self) -> int:
        """The bytes that this rank would have sent with an all-reduce in each step."""

    def share_gradients(self) -> bool:
        """Averages gradients that were accumulated locally. Returns whether there were any."""

    def begin_batch(self) -> tuple[int, ...]:
        """Prepares for a batch, and returns numbers that must be equal on all ranks."""

    def end_batch(self) -> None:
        """Completes a batch after the loop's body. May raise if the body has made no step."""

    def skip_batch(self) -> None:
        """Takes part in a step for which no sample is left for this rank."""

    def replay_batch(self) -> None:
        """Catches up on a step that the others have made without this rank."""

    def hash_state(self) -> int:
        """Returns a hash of the state that must equal the others' after replayed steps."""

    def end_pass(self) -> None:
        """Settles, at the end of an epoch, whose samples have counted, if that is still open."""

    def counted_place(self) -> Place:
        """Returns the position at which a checkpoint made now resumes."""

    def remove_hooks(self) -> None:
        """Removes the method's hooks from the model and the optimizers."""


class Steps:
    """The state machine behind job.batches() and job.steps().

    All members go through the same states, and so do all ranks of a member.
    """

    def __init__(self, native: ElasticJob, state: State, signals: Signals, replay: Replay) -> None:
        self.native, self.state, self.signals, self.replay = native, state, signals, replay
        self.member = state.member
        self.members: tuple[int, ...] = ()
        self.is_in_batch = False
        self.is_last = False  # this is the last step of an epoch, or of steps()
        self.has_left_out = False  # a member has no batch in this step
        self.after_begin: Callable[[Step], None] = lambda _: None
        self._id = 0
        self._remaining: tuple[int, ...] = ()  # the members that are left after the last step
        self._before_batch = (-1, Dealer())  # the step, and the dealer then
        self._is_between = True  # one step of the library has finished, and none has begun
        self._is_over = False  # the others have already made this step without this rank
        self._must_begin = True  # even at the end of the data: the members have changed
        self._lacks_state = True  # some member needs the state of the others
        self._is_checked = False  # whether the state was found portable after the first update

    @property
    def index(self) -> int:
        """This member's index among the members, or -1 if it has not joined."""
        return self.members.index(self._id) if self._id in self.members else -1

    @property
    def counted_dealer(self) -> Dealer:
        """The sample dealer, as it was before the current batch unless that batch has counted."""
        step, before = self._before_batch
        return before if self.is_in_batch and step == self.state.place.step else self.state.dealer

    def finish(self) -> bool:
        """Waits for the submitted gradients. Returns whether the step counted on this rank."""
        with _waits.counted():
            return self.note(self.signals.wait(self.native.finish_step))

    def note(self, done: Step) -> bool:
        """Records a step that the library has finished. Returns whether it counted on this rank."""
        self.state.dealer.settle(done.members + done.late)
        self._remaining = tuple(one for one in self.members if one in done.members + done.late)
        self._is_between, self._is_over = True, False
        self._must_begin |= done.members != self.members
        self._lacks_state |= not done.members
        return bool(done.members)

    def _begin(self) -> None:
        """Begins a step of the library, which admits joining ranks.

        During gradient accumulation it only drops lost members. Joining ranks wait for the update,
        because the program's loop may count batches by itself.
        """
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
        """Yields the sample positions of this rank's batches, for one call of batches().

        order: the number of samples, the batch size, shuffle and seed.
        """
        state = self.state
        state.calls, state.last_step = state.calls + 1, 0
        if state.for_later is not None and state.place.call <= state.calls:
            state.load(state.for_later)  # what the program has done since does not count
        if state.place.call < state.calls:  # the rest of an epoch is dropped after a break
            self._begin_call(epochs)
        elif not self.members:  # a loaded checkpoint was made during this call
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
        """Resumes a checkpoint's call of batches(). Raises ValueError if the order differs."""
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
        """Returns this rank's remaining batches of the epoch, assuming that the members stay."""
        dealer = Dealer(self.state.dealer.left)

        def batches() -> Iterator[list[int]]:
            while dealer.left and (positions := self._take(dealer, batch_size)):
                yield positions

        return batches()

    def _shares_gradients(self, method: Method) -> bool:
        """Averages accumulated gradients before a step in which some member will get no batch.

        That member will get the others' state, which must include its earlier batches. Returns
        whether anything was exchanged.
        """
        left = sum(stop - start for start, stop in self.state.dealer.left)
        if self._is_over or left >= len(self.members) * self.member.size:
            return False
        self.native.set_check(self.state.place.step)
        return method.share_gradients()

    def _deal_step(self, method: Method, order: tuple[int, ...]) -> Iterator[list[int]]:
        """Assigns one step's samples, and yields this rank's positions if it has to train."""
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
        """Yields the step numbers for one call of steps(), until the job reaches `last_step`."""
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
        """Runs one step: yields once for the loop's body, or else replays or skips the step."""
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
