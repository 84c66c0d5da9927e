"""Drives the steps of an elastic job, and assigns samples to its ranks."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Protocol

from ... import _steps
from ..._elastic import ElasticJob, Step
from ..._elastic.assigner import Assigner
from .replay import Replay
from .signals import Signals
from .state import Progress, State

_MAX_ACCUMULATION = 1024  # Joining ranks wait at most this many batches for an update.


class Method(Protocol):
    """How an elastic job keeps its replicas together in each step: by compress() or by sync()."""

    @property
    def dense_bytes(self) -> int:
        """The bytes that this rank would have sent with an all-reduce in each step."""

    def share_gradients(self) -> bool:
        """Averages any gradients that were only accumulated locally so far. Collective.

        Returns whether there were any.
        """

    def begin_batch(self) -> tuple[int, ...]:
        """Prepares for a batch, and returns numbers that must be equal on all ranks."""

    def end_batch(self) -> None:
        """Completes a batch after the loop's body. May raise if that ran no backward pass."""

    def skip_batch(self) -> None:
        """Takes part in a step for which no sample is left for this rank."""

    def replay_batch(self) -> None:
        """Catches up on a step that the others have made without this rank."""

    def hash_state(self) -> int:
        """Returns a hash of the state, which must equal the others' after replaying steps."""

    def end_epoch(self) -> None:
        """Finds out which members were lost, so that their samples are assigned again. Collective.

        It is called when all samples of an epoch are assigned, but some have not yet counted.
        """

    def checkpoint_progress(self) -> Progress:
        """Returns the position at which a checkpoint made now resumes."""

    def remove_hooks(self) -> None:
        """Removes the method's hooks from the model and the optimizers."""


class Steps:
    """The state machine that runs an elastic job's steps for job.batches() and job.steps().

    A member is one process, or all ranks of a DDP or FSDP model. All members go through the same
    states, and so do all ranks of a member.
    """

    def __init__(self, native: ElasticJob, state: State, signals: Signals, replay: Replay) -> None:
        """Starts outside the job, which this rank joins when its first step begins.

        native: the library's handle of the job.
        state: the model, the optimizers and the position in the data, which the steps advance.
        signals: handles SIGTERM and Ctrl-C while a call of the library blocks.
        replay: applies the updates of steps that this rank has missed.
        """
        self.native, self.state, self.signals, self.replay = native, state, signals, replay
        self.member = state.member
        self.members: tuple[int, ...] = ()
        self.is_in_batch = False
        self.is_last = False  # this is the last step of an epoch, or of steps()
        self.has_idle_member = False  # a member has no batch in this step
        self.after_begin: Callable[[Step], None] = lambda _: None
        self._id = 0
        self._remaining: tuple[int, ...] = ()  # the members that are left after the last step
        self._before_batch = (-1, Assigner())  # the step and the assigner before this batch
        self._is_between = True  # one step of the library has finished, and none has begun
        self._is_over = False  # the others have already made this step without this rank
        self._must_begin = True  # even at the end of the data: the members have changed
        self._lacks_state = True  # some member needs the state of the others
        self._is_checked = False  # whether the state was found portable after the first update

    @property
    def index(self) -> int:
        """The position of this process's member, the oldest being 0, or -1 if it has not joined."""
        return self.members.index(self._id) if self._id in self.members else -1

    @property
    def checkpoint_assigner(self) -> Assigner:
        """The record of the epoch's unused samples that a checkpoint made now must store.

        Inside a batch whose step has not yet counted, it is the record from before that batch.
        """
        step, before = self._before_batch
        is_unused = self.is_in_batch and step == self.state.progress.step
        return before if is_unused else self.state.assigner

    def finish(self) -> bool:
        """Blocks until the submitted gradients are averaged, and records the step. Collective.

        Returns False if this rank got no averages. It then joins again when the next step begins.
        """
        with _steps.waiting():
            return self.record(self.signals.wait(self.native.finish_step))

    def record(self, done: Step) -> bool:
        """Updates the bookkeeping for the step `done`, which the library has finished.

        Samples of members that took part or were only late are marked as used, and the others will
        be assigned again. Returns False if this rank got no averages, and has to join again.
        """
        self.state.assigner.settle(done.members + done.late)
        self._remaining = tuple(one for one in self.members if one in done.members + done.late)
        self._is_between, self._is_over = True, False
        self._must_begin |= done.members != self.members
        self._lacks_state |= not done.members
        return bool(done.members)

    def _begin(self) -> None:
        """Begins a step with the other members, admits joining ranks, and updates `members`.

        It is collective, blocks while the job has too few ranks, and may replace this rank's state
        by the job's. Then it installs the SIGTERM handler, and calls `after_begin`.

        During gradient accumulation of up to 1024 batches it does none of this, and only drops lost
        members, unless a member needs the others' state. Joining ranks wait for the optimizer step,
        because the program's loop may count batches by itself.
        """
        if 0 < self.state.progress.accumulated <= _MAX_ACCUMULATION and not self._lacks_state:
            self.members, self._is_between = self._remaining, False
            return
        step = self.signals.wait(self.native.begin_step, may_give_up=True)
        self._id, self.members, self._is_over = step.id, step.members, step.is_over
        self._is_between = self._must_begin = self._lacks_state = False
        self.signals.listen()
        self.after_begin(step)

    def _exit_if_terminated(self) -> None:
        """Raises SystemExit if any rank of this member has received SIGTERM. Collective."""
        self.signals.exit_if(self.member.any(self.signals.is_terminated))

    # ---- batches() ----

    def iter_batches(
        self, method: Method, order: tuple[int, ...], epochs: int
    ) -> Iterator[list[int]]:
        """Runs `epochs` epochs, and yields the sample positions of each of this rank's batches.

        The positions index the epoch's shuffled order. It is collective, and yields nothing for a
        step that this rank has missed or has no samples in. It ends early if the job is already in
        a later call of job.batches(), and raises SystemExit between steps after a SIGTERM.

        order: the number of samples, the batch size, shuffle and seed.
        """
        state = self.state
        state.calls, state.last_step = state.calls + 1, 0
        if state.deferred is not None and state.progress.call <= state.calls:
            state.load(state.deferred)  # what the program has done since does not count
        if state.progress.call < state.calls:  # the rest of an epoch is dropped after a break
            self._begin_call(epochs)
        elif not self.members:  # a loaded checkpoint was made during this call
            self._continue_call(order, epochs)
        while state.deferred is None:
            self._exit_if_terminated()
            if not state.assigner.left and state.assigner.pending:
                method.end_epoch()
            if self._is_between and (state.assigner.left or self._must_begin):
                self._begin()
            elif state.assigner.left:
                if not self._share_if_any_idle(method):
                    yield from self._assign_step(method, order)
            elif state.progress.epoch < state.progress.last_epoch:
                state.progress.epoch += 1
                state.progress.order = order[0], *order[2:]
                state.assigner = Assigner([(0, order[0])])
            elif state.progress.call < state.calls:
                # This rank's step did not count, and it has received an earlier call's state.
                self._begin_call(epochs)
            else:
                state.progress.is_in_call = False
                return

    def _begin_call(self, epochs: int) -> None:
        """Records that a new call of job.batches() covers the next `epochs` epochs.

        Any samples that are left of the current epoch are dropped.
        """
        progress = self.state.progress
        progress.call, progress.is_in_call, progress.last_step = progress.call + 1, True, 0
        progress.first_epoch, progress.last_epoch = progress.epoch + 1, progress.epoch + epochs
        self.state.assigner = Assigner()

    def _continue_call(self, order: tuple[int, ...], epochs: int) -> None:
        """Resumes the call of job.batches() that a loaded checkpoint has interrupted.

        `epochs` counts from that call's first epoch. `order` has the number of samples, the batch
        size, shuffle and seed. Raises ValueError if the checkpoint is from the middle of an epoch,
        and any of these except the batch size differs from it.
        """
        progress, given = self.state.progress, (order[0], *order[2:])
        if self.state.assigner.left and progress.order != given:
            raise ValueError(
                "the checkpoint was saved in the middle of an epoch with (samples, shuffle, seed) "
                f"= {progress.order}, but batches() got {given}: pass the same values, or do not "
                "call job.load_state_dict()"
            )
        progress.last_epoch = progress.first_epoch + epochs - 1

    def _take(self, assigner: Assigner, batch_size: int) -> list[int]:
        """Assigns one step's samples to all ranks, which changes `assigner`, and returns our batch.

        The batch is a list of positions in the epoch's order. It is empty if too few were left.
        """
        member = self.member
        return assigner.assign(self.members, batch_size, self._id, member.rank, member.size)

    def forecast(self, batch_size: int) -> Iterator[list[int]]:
        """Returns the sample positions of each batch that this rank will still get in this epoch.

        It assumes that no rank joins or leaves, and does not change the job's state.
        """
        assigner = Assigner(self.state.assigner.left)

        def batches() -> Iterator[list[int]]:
            while assigner.left and (positions := self._take(assigner, batch_size)):
                yield positions

        return batches()

    def _share_if_any_idle(self, method: Method) -> bool:
        """Averages accumulated gradients before a step in which some member will get no batch.

        That member will get the others' state, which must include its earlier batches. Call it on
        all members, since `method` may communicate. Returns whether anything was exchanged.
        """
        left = sum(stop - start for start, stop in self.state.assigner.left)
        if self._is_over or left >= len(self.members) * self.member.size:
            return False
        self.native.set_check(self.state.progress.step)
        return method.share_gradients()

    def _assign_step(self, method: Method, order: tuple[int, ...]) -> Iterator[list[int]]:
        """Assigns one step's samples and runs it, yielding this rank's positions at most once.

        Nothing is yielded if this rank has no samples or only replays the step. If the loop is left
        before the step has counted, its samples become unassigned again.

        order: the number of samples, the batch size, shuffle and seed.
        """
        progress, assigner = self.state.progress, self.state.assigner
        self._before_batch = progress.step, copy.copy(assigner)
        check = progress.epoch, *order, *assigner.left[0]
        positions = self._take(assigner, order[1])
        self.has_idle_member = assigner.has_idle_member
        self._lacks_state |= assigner.has_idle_member
        try:
            for _ in self._step(method, check, not assigner.left, bool(positions)):
                yield positions
        except GeneratorExit:  # a break, perhaps before the batch was trained on
            step, before = self._before_batch
            if self.state.assigner is assigner and step == self.state.progress.step:
                self.state.assigner = before
            raise

    # ---- steps() ----

    def iter_steps(self, method: Method, last_step: int) -> Iterator[int]:
        """Runs steps until job.step reaches `last_step`, and yields job.step before each.

        It is collective, and yields nothing for a step that this rank has missed. It ends early if
        the job is already in a later loop, and raises SystemExit between steps after a SIGTERM.
        """
        state = self.state
        state.last_step, self.has_idle_member = last_step, False
        if state.deferred is not None:
            state.load(state.deferred)
        while state.deferred is None:
            self._exit_if_terminated()
            state.progress.last_step = last_step
            has_more = state.progress.step < last_step
            if self._is_between and (has_more or self._must_begin):
                self._begin()
            elif has_more:
                is_last = state.progress.step + 1 == last_step
                for _ in self._step(method, (last_step,), is_last, True):
                    yield state.progress.step
            else:
                return

    # ---- both ----

    def _step(
        self, method: Method, check: tuple[int, ...], is_last: bool, has_work: bool
    ) -> Iterator[None]:
        """Runs one step, and yields once for the loop's body if this rank has to train in it.

        If the job has already made the step, this rank replays it instead. After the first update
        it raises ValueError if a joining rank could not load the state.

        check: numbers that must be equal on all ranks.
        is_last: whether this step ends an epoch or job.steps(), and so waits even for slow ranks.
        has_work: whether this rank has a batch. If not, it takes part without gradients.
        """
        progress, self.is_last = self.state.progress, is_last
        self.native.set_check(hash((progress.step, *check, *method.begin_batch())))
        # No rank may fall behind in a last step, or while the loop accumulates gradients.
        if is_last or progress.step < progress.waits_until:
            self.native.wait_for_all()
        if self._is_over:
            method.replay_batch()
        elif has_work:
            with self.replay.watch_batch():
                self.is_in_batch = True
                yield
                self.is_in_batch = False
            method.end_batch()
            if not self._is_checked and not progress.accumulated:
                self._is_checked = True
                self.state.require_portable()
        else:
            method.skip_batch()
