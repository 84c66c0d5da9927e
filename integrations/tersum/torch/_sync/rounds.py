"""Schedules the collective work of sync() around each optimizer step, and in average()."""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ..._library import PeerLost, Timeout
from .. import _agreement, _replicas
from .part import Part
from .resumed import ResumedOptimizers
from .roll_call import Answer, Event, RollCall

_ASYNC_METHODS = ("adpsgd", "asp", "ssp")  # Their ranks do not wait for common rounds.

# Opens an entry in PyTorch's flight recorder, and returns end(has_failed); see Recorder.begin().
BeginEntry = Callable[[], Callable[[bool], None]]


def is_async(method: str) -> bool:
    """Returns whether the ranks of a method go at their own pace."""
    return method.strip().lower().startswith(_ASYNC_METHODS)


class Rounds:
    """Runs sync()'s communication for a model's parts: sets of parameters that share sync rounds.

    All ranks work on the parts in the same order.
    """

    def __init__(self, communicator: Any, method: str, begin_entry: BeginEntry) -> None:
        """Starts without parts, and does not communicate.

        method: the spec of the method, such as "diloco:steps=100".
        begin_entry: opens an entry in PyTorch's flight recorder, and returns a function
            end(has_failed) that completes it, or dumps the recorder.
        """
        self.communicator, self.method = communicator, method
        self._begin_entry = begin_entry
        self.parts: list[Part] = []
        self.steps_per_round: int | None = None  # the value given to set_steps()
        self.loading: tuple[Any, ...] | None = None  # the saved entry that is being restored
        self.optimizers = ResumedOptimizers(communicator)
        self._roll_call = RollCall(communicator)
        self._is_async = is_async(method)
        self.refuses_saves = self._is_async and not _agreement.is_attached()
        self._retired: collections.Counter[str] = collections.Counter()

    # ---- the parts ----

    def add(self, named: dict[str, torch.Tensor], steps: int = 0) -> Part:
        """Creates, appends and returns a part for the parameters in `named`. Collective.

        `steps` is the number of optimizer steps made so far, from which the part counts on. If it
        is not 0, the part's sync rounds are aligned with those of the first existing part.
        """
        part = Part(self.communicator, named, self.method)
        part.steps = steps
        if steps and self.parts:
            first = self.parts[0]  # its optimizer may have made this step already
            if first.needs_gradients() or (first.steps > steps and first.has_just_averaged):
                part.skip(steps)
            else:
                part.skip_to_round(past_warmup=True)
                part.is_waiting = not self._is_async
        self._apply_steps(part)
        self.parts.append(part)
        return part

    def remove(self, part: Part) -> None:
        """Removes a part and frees its state, but keeps its counters for statistics().

        All ranks must do so in the same step.
        """
        counters = part.statistics()
        self._retired.update({name: n for name, n in counters.items() if name != "meetings"})
        if len(self.parts) == 1:
            self._retired["meetings"] += counters["meetings"]
        self.parts.remove(part)
        part.library.close()

    def set_steps(self, steps: int) -> None:
        """Sets the steps between sync rounds for all parts, including those added later."""
        for part in self.parts:
            part.library.set_steps(steps)
        self.steps_per_round = steps

    def skip_to(self, steps: int) -> None:
        """Advances all parts alike, so that the highest step count is `steps`. No round is run."""
        missing = steps - max((part.steps for part in self.parts), default=steps)
        for part in self.parts:
            part.skip(missing)
            part.steps += missing

    def _apply_steps(self, part: Part) -> None:
        """Passes the value of set_steps(), if there is one, to the part's new ModelSync."""
        if self.steps_per_round is not None:
            part.library.set_steps(self.steps_per_round)

    def _announce(self, event: Event, part: Part, flag: bool, tag: int = 0) -> None:
        """Tells the other ranks, without waiting, that this rank does `event` next on `part`.

        `flag` and `tag` are the caller's own values. RollCall.answer() combines those of all ranks.
        """
        self._roll_call.announce(event, self.parts.index(part), part.steps, flag, tag)

    @contextlib.contextmanager
    def _recorded(self) -> Iterator[None]:
        """Wraps the enclosed communication in an entry of PyTorch's flight recorder.

        An exception leaves the entry open, and a timeout or a lost peer also dumps the recorder.
        Nothing is recorded for the asynchronous methods "adpsgd", "asp" and "ssp".
        """
        end = None if self._is_async else self._begin_entry()
        try:
            yield
        except (PeerLost, Timeout):
            if end is not None:
                end(True)  # before the program sees the error and exits
            raise
        if end is not None:
            end(False)

    # ---- a step ----

    def begin(self, part: Part) -> None:
        """Before a part's first step, waits for all ranks, and adopts weights loaded since sync().

        In later steps it does nothing. Raises ValueError if the step averages gradients, but the
        loaded weights differ between ranks.
        """
        if part.is_fresh:
            self._announce(Event.FIRST_STEP, part, part.was_loaded)
            self._begin(part, self._roll_call.answer())

    def _begin(self, part: Part, answer: Answer) -> None:
        """Prepares a part's first step, and records a hash of its initial weights. Collective.

        `answer.any_flag` tells whether any rank has loaded weights. The method then restarts from
        the ranks' average, unless it averages gradients and has never stepped. Raises ValueError if
        the step averages gradients, but the loaded weights differ between ranks.
        """
        if answer.any_flag and part.needs_gradients():
            for name in _replicas.differing(self.communicator, part.named):
                raise ValueError(
                    f"{name} was changed after sync(), and differs between the ranks: load the "
                    "same weights on all ranks, or load them before sync()"
                )
        if answer.any_flag and (part.has_stepped() or not part.needs_gradients()):
            self.restart(part)
        part.is_fresh = part.was_loaded = False
        part.start = part.digests()

    def restart(self, part: Part) -> None:
        """Starts the part's method anew from the ranks' average of its weight copies. Collective.

        Outer momentum and residuals are dropped, but the value of set_steps() is kept.
        """
        part.restart()
        self._apply_steps(part)

    def rewind_if_at_start(self) -> bool:
        """Resets all parts to step 0 if all have their initial weights again on this rank.

        Returns whether it has reset them. The reset is collective under "adpsgd", "asp" and "ssp".
        """
        if not all(part.start == part.digests() for part in self.parts):
            return False
        if self._is_async:  # other ranks may still need this one
            self._average_copies()
        for part in self.parts:
            part.rewind()
        return True

    def _gather_gradient_kinds(self, part: Part, has_gradients: bool) -> torch.Tensor:
        """Returns for each parameter whether any rank has a dense or a sparse gradient. Collective.

        The result is the maximum of Part.gradient_kinds(). With `has_gradients` False, this rank
        reports none. If all ranks have loaded weights, it also restarts the part, which drops the
        residuals of the old weights.
        """
        goes_on = torch.tensor([[not part.was_loaded, 0]], dtype=torch.uint8, device="cpu")
        with self._recorded():
            own = torch.cat([part.gradient_kinds(has_gradients), goes_on])
            kinds = self._roll_call.maximum(own)
        if not kinds[-1, 0]:
            steps = part.library.statistics()["steps"]
            self.restart(part)
            part.skip(steps)
        part.was_loaded = False
        return kinds[:-1]

    def average_gradients(self, part: Part, has_overflow: bool) -> bool:
        """Averages the part's gradients over the ranks if the method does so in this step.

        `has_overflow` tells whether this rank's gradients have an infinity or a NaN. In a step that
        does not average, it just returns that. Otherwise it is collective, and returns whether any
        rank has an overflow, in which case the gradients stay as they are.
        """
        if not part.needs_gradients():
            return has_overflow
        self._announce(Event.GRADIENTS, part, has_overflow, self.optimizers.tag(part.owner()))
        kinds = self._gather_gradient_kinds(part, has_gradients=True)
        if not (answer := self._roll_call.answer()).have_same_tag:
            self.optimizers.make_equal(part.owner())
        if answer.any_flag:
            return True
        part.average_gradients(kinds, self._roll_call, has_gradients=True)
        return False

    def end_step(self, part: Part) -> None:
        """Counts a step of the part, even a skipped one, and runs a sync round if one is due.

        A round communicates and overwrites the parameters. A part that was added later has its
        first round with the first part's next one. A part is removed once all its parameters have
        been frozen and set aside. Under "adpsgd", "asp" and "ssp" it raises RuntimeError if weights
        were loaded, because these have no round in which all ranks could start anew.
        """
        with part.counting_step():
            self._advance(part)

    def _advance(self, part: Part) -> None:
        """Implements end_step(), once the part has counted the step."""
        part.has_just_averaged = part.needs_gradients()
        first = self.parts[0]
        first_goes_on, part.steps_of_first = first.steps != part.steps_of_first, first.steps
        # The first part's optimizer may have this step before it.
        is_due = (
            first.needs_parameters() if part.steps == first.steps + 1 else first.has_just_synced
        )
        if part.is_waiting and part is not first and first_goes_on and not is_due:
            return
        part.was_loaded &= not part.needs_gradients()  # the method has not begun
        part.has_just_synced = part.needs_parameters()
        if not part.has_just_synced:
            part.library.after_update()
            return
        if not self._is_async:
            self._open_round(part)
        elif part.was_loaded:
            raise RuntimeError(
                f'"{self.method}" would mix the loaded weights with the old ones: call average() '
                "and close(), load the weights, and call sync() again"
            )
        with self._recorded():
            part.run_round()
        if not part.named:
            self.remove(part)

    def _open_round(self, part: Part) -> None:
        """Announces a sync round. Waits for the others only if this rank loaded or froze weights.

        If all ranks have frozen the same parameters, these are averaged and no longer synchronized.
        If all have loaded weights, the method restarts from those.
        """
        frozen = part.unchanged_frozen()
        tag = 1 + zlib.crc32(repr(frozen).encode()) if frozen else 0
        self._announce(Event.ROUND, part, part.was_loaded, tag)
        if not (part.was_loaded or frozen):
            return
        answer = self._roll_call.answer()
        if frozen and answer.have_same_tag:
            part.park(frozen)
        if answer.all_flags:
            self.restart(part)
            part.skip_to_round(past_warmup=True)

    # ---- average() ----

    def average(self, others: dict[str, torch.Tensor]) -> None:
        """Averages the parameters of all parts, and the tensors in `others`, in place. Collective.

        A rank that has made fewer steps first takes part in the others' remaining communication. If
        it has thereby missed updates with averaged gradients, it gets the weights of a rank that
        has not. Tensors in `others` that are not floating-point get rank 0's values.
        """
        stale = self._follow_the_others()
        if any(stale) and not all(stale):
            everything = {n: p for part in self.parts for n, p in part.named.items()}
            _replicas.make_equal(self.communicator, everything, root=stale.index(0))
        for part in self.parts:
            part.lend()
        self._average_copies()
        for part in self.parts:
            part.write()
        _replicas.make_equal(self.communicator, others, average=True)

    def _average_copies(self) -> None:
        """Averages the parts' copies of the weights over the ranks. Collective.

        The C++ library works on these copies. The model's parameters stay as they are.
        """
        if len(self.parts) > 1 and self._is_async:  # each goes on serving slower ranks
            with concurrent.futures.ThreadPoolExecutor(len(self.parts)) as pool:
                list(pool.map(lambda part: part.library.average(), self.parts))
        else:
            for part in self.parts:
                part.library.average()

    def _follow_the_others(self) -> list[int]:
        """Takes part in the communication of ranks that still step, until all are in average().

        Returns a list with a flag for each rank: 1 if it has missed updates with averaged
        gradients, else 0. Under "adpsgd", "asp" and "ssp" it returns [] as soon as all parts are
        past their first step and no longer average gradients.
        """
        stale = [0] * self.communicator.size
        while not self._is_async or any(p.is_fresh or p.needs_gradients() for p in self.parts):
            answer = self._roll_call.listen()
            if answer.event is None:
                return self._align_steps(stale)
            part = self.parts[answer.part]
            if answer.event == Event.FIRST_STEP:
                self._begin(part, answer)
            elif answer.event == Event.ROUND:
                part.skip_to_round(past_warmup=False)
                part.steps = answer.steps
                with self._recorded():
                    part.run_round()
            else:
                kinds = self._gather_gradient_kinds(part, has_gradients=False)
                if not answer.have_same_tag:
                    self.optimizers.make_equal(None)
                if not answer.any_flag:
                    part.average_gradients(kinds, self._roll_call, has_gradients=False)
                    stale[self.communicator.rank] = 1
                if self._is_async:
                    self.end_step(part)
        return []

    def _align_steps(self, stale: list[int]) -> list[int]:
        """Advances each part to the highest step count that any rank has for it. Collective.

        `stale` has a flag for each rank, set if it has missed updates. Returns its elementwise
        maximum over all ranks.
        """
        own = torch.tensor([*stale, *(part.steps for part in self.parts)], device="cpu")
        most = self._roll_call.maximum(own).tolist()
        for part, steps in zip(self.parts, most[len(stale) :]):
            part.skip(steps - part.steps)
            part.steps = steps
        return list(most[: len(stale)])

    def statistics(self) -> collections.Counter[str]:
        """Returns this rank's counters steps, meetings (sync rounds) and bytes, over all parts.

        Steps and meetings are the highest of any part. sent_bytes, dense_bytes and setup_bytes are
        sums that include removed parts, and sent_bytes also includes control traffic.
        """
        total = self._retired.copy()
        counters = [part.statistics() for part in self.parts]
        for one in counters:
            total.update(one)
        meetings = max((one["meetings"] for one in counters), default=0)
        total["meetings"] = self._retired["meetings"] + meetings
        total["steps"] = max((part.steps for part in self.parts), default=0)
        total["sent_bytes"] += self.communicator.sent_bytes
        return total
