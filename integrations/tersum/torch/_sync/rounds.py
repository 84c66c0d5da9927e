"""Schedules the collective work of sync() around each optimizer step, and in average()."""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import warnings
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ..._library import PeerLost, Timeout
from .. import _replicas
from .part import Part
from .roll_call import Answer, Event, RollCall

_OWN_PACE = ("adpsgd", "asp", "ssp")  # their ranks have no rounds in common

# Opens an entry in PyTorch's flight recorder, and returns end(has_failed); see Recorder.begin().
BeginEntry = Callable[[], Callable[[bool], None]]


class Rounds:
    """Holds the parts of one model, and works on them in the same order on all ranks."""

    def __init__(self, communicator: Any, method: str, begin_entry: BeginEntry) -> None:
        self.communicator, self.method = communicator, method
        self._begin_entry = begin_entry
        self.parts: list[Part] = []
        self.steps_of_round: int | None = None  # the value given to set_steps()
        self._calls = RollCall(communicator)
        self._is_own_pace = method.strip().lower().startswith(_OWN_PACE)
        self._retired: collections.Counter[str] = collections.Counter()

    # ---- the parts ----

    def add(self, named: dict[str, torch.Tensor], steps: int = 0) -> Part:
        """Creates and returns a part for parameters that join after `steps` steps. Collective.

        Its sync rounds are aligned with those of the first part.
        """
        part = Part(self.communicator, named, self.method)
        part.steps = steps
        if steps and self.parts:
            first = self.parts[0]  # its optimizer may have made this step already
            if first.needs_gradients() or (first.steps > steps and first.has_just_averaged):
                part.skip(steps)
            else:
                part.skip_to_round(past_warmup=True)
                part.is_waiting = not self._is_own_pace
        self._apply_steps(part)
        self.parts.append(part)
        return part

    def remove(self, part: Part) -> None:
        """Closes a part, and keeps its counters. All ranks must do so in the same step."""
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
        self.steps_of_round = steps

    def _apply_steps(self, part: Part) -> None:
        if self.steps_of_round is not None:
            part.library.set_steps(self.steps_of_round)

    def _announce(self, event: Event, part: Part, flag: bool, tag: int = 0) -> None:
        self._calls.announce(event, self.parts.index(part), part.steps, flag, tag)

    @contextlib.contextmanager
    def _recorded(self) -> Iterator[None]:
        """Records the enclosed collective work in the flight recorder; a failure stays open."""
        end = None if self._is_own_pace else self._begin_entry()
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
        """Starts the part's method from the current weights, if this is its first step."""
        if part.is_fresh:
            self._announce(Event.FIRST_STEP, part, part.was_loaded)
            self._begin(part, self._calls.answer())

    def _begin(self, part: Part, answer: Answer) -> None:
        if answer.any_flag and part.needs_gradients():
            for name in _replicas.differing(self.communicator, part.named):
                raise ValueError(
                    f"{name} was changed after sync(), and differs between the ranks: load the "
                    "same weights on all ranks, or load them before sync()"
                )
        if answer.any_flag and (part.has_stepped() or not part.needs_gradients()):
            self._restart(part)
        part.is_fresh = part.was_loaded = False
        part.start = part.digests()

    def _restart(self, part: Part) -> None:
        part.restart()
        self._apply_steps(part)

    def rewind_if_at_start(self) -> bool:
        """Rewinds all parts if the model has its initial weights again. Returns whether it has."""
        if not all(part.start == part.digests() for part in self.parts):
            return False
        if self._is_own_pace:  # other ranks may still need this one
            self._average_copies()
        for part in self.parts:
            part.rewind()
        return True

    def _census(self, part: Part, has_gradients: bool) -> torch.Tensor:
        """Returns the maximum of Part.census() over all ranks. Collective.

        If all ranks have loaded weights, it also drops the residuals of the old weights.
        """
        goes_on = torch.tensor([[not part.was_loaded, 0]], dtype=torch.uint8, device="cpu")
        with self._recorded():
            census = self._calls.maximum(torch.cat([part.census(has_gradients), goes_on]))
        if not census[-1, 0]:
            steps = part.library.statistics()["steps"]
            self._restart(part)
            part.skip(steps)
        part.was_loaded = False
        return census[:-1]

    def average_gradients(self, part: Part, has_overflow: bool) -> bool:
        """Averages the part's gradients if the method says so, unless a rank has an overflow.

        Returns whether there is an overflow: on any rank in a step that averages, else on this one.
        """
        if not part.needs_gradients():
            return has_overflow
        self._announce(Event.GRADIENTS, part, has_overflow)
        census = self._census(part, has_gradients=True)
        if self._calls.answer().any_flag:
            return True
        part.average_gradients(census, self._calls, has_gradients=True)
        return False

    def end_step(self, part: Part) -> None:
        """Counts a step, also one that was skipped, and makes a sync round if one is due."""
        part.count_step()
        part.has_just_averaged = part.needs_gradients()
        first = self.parts[0]
        first_goes_on, part.steps_of_first = first.steps != part.steps_of_first, first.steps
        # The first part's optimizer may have this step before it.
        is_due = first.needs_parameters() if part.steps == first.steps + 1 else first.has_just_met
        if part.is_waiting and part is not first and first_goes_on and not is_due:
            return
        part.was_loaded &= not part.needs_gradients()  # the method has not begun
        part.has_just_met = part.needs_parameters()
        if not part.has_just_met:
            part.library.after_update()
            return
        if not self._is_own_pace:
            self._open_round(part)
        elif part.was_loaded:
            warnings.warn(
                f'"{self.method}" takes loaded weights for a step, and mixes them with the old '
                "ones: call average() and close(), load them, and call sync() anew",
                stacklevel=2,
            )
        with self._recorded():
            part.meet()
        if not part.named:
            self.remove(part)

    def _open_round(self, part: Part) -> None:
        """Announces a sync round, and handles weights that all ranks have loaded or frozen.

        It waits for the others only if this rank has loaded or frozen some.
        """
        resting = part.resting()
        tag = 1 + zlib.crc32(repr(resting).encode()) if resting else 0
        self._announce(Event.ROUND, part, part.was_loaded, tag)
        if not (part.was_loaded or resting):
            return
        answer = self._calls.answer()
        if resting and answer.have_same_tag:
            part.park(resting)
        if answer.all_flags:
            self._restart(part)
            part.skip_to_round(past_warmup=True)

    # ---- average() ----

    def average(self, others: dict[str, torch.Tensor]) -> None:
        """Averages the parameters of all parts, and the tensors in `others`, over all ranks."""
        stale = self._follow_the_others()
        if any(stale) and not all(stale):
            everything = {n: p for part in self.parts for n, p in part.named.items()}
            _replicas.make_equal(self.communicator, everything, root=stale.index(0))
        for part in self.parts:
            part.read()
        self._average_copies()
        for part in self.parts:
            part.write()
        _replicas.make_equal(self.communicator, others, average=True)

    def _average_copies(self) -> None:
        if len(self.parts) > 1 and self._is_own_pace:  # each goes on serving slower ranks
            with concurrent.futures.ThreadPoolExecutor(len(self.parts)) as pool:
                list(pool.map(lambda part: part.library.average(), self.parts))
        else:
            for part in self.parts:
                part.library.average()

    def _follow_the_others(self) -> list[int]:
        """Takes part in what ranks with more steps still do, until all are in average().

        Returns a 1 for each rank that has missed updates with averaged gradients.
        """
        stale = [0] * self.communicator.size
        while not self._is_own_pace or any(p.is_fresh or p.needs_gradients() for p in self.parts):
            answer = self._calls.listen()
            if answer.event is None:
                return self._draw_level(stale)
            part = self.parts[answer.part]
            if answer.event == Event.FIRST_STEP:
                self._begin(part, answer)
            elif answer.event == Event.ROUND:
                part.skip_to_round(past_warmup=False)
                part.steps = answer.steps
                with self._recorded():
                    part.meet()
            else:
                census = self._census(part, has_gradients=False)
                if not answer.any_flag:
                    part.average_gradients(census, self._calls, has_gradients=False)
                    stale[self.communicator.rank] = 1
                if self._is_own_pace:
                    self.end_step(part)
        return []

    def _draw_level(self, stale: list[int]) -> list[int]:
        """Advances each part to the highest step count of any rank. Collective.

        Returns the `stale` flags of all ranks, combined.
        """
        own = torch.tensor([*stale, *(part.steps for part in self.parts)], device="cpu")
        most = self._calls.maximum(own).tolist()
        for part, steps in zip(self.parts, most[len(stale) :]):
            part.skip(steps - part.steps)
            part.steps = steps
        return list(most[: len(stale)])

    def statistics(self) -> collections.Counter[str]:
        """Returns the counters of all parts combined, including control traffic."""
        total = self._retired.copy()
        counters = [part.statistics() for part in self.parts]
        for one in counters:
            total.update(one)
        meetings = max((one["meetings"] for one in counters), default=0)
        total["meetings"] = self._retired["meetings"] + meetings
        total["steps"] = max((part.steps for part in self.parts), default=0)
        total["sent_bytes"] += self.communicator.sent_bytes
        return total
